// The latest runs of the schedules: loads them from the node, and renders a schedule's cell.

import { h } from "./dom.js";
import { outcomeOf } from "./finished_job_panel.js";
import { time } from "./format.js";
import { get, path } from "./http.js";
import { JOB_STATES, jobUrl } from "./job_states.js";

/** Each request is a search, so runs are loaded for this many schedules, and for the others only after a click. */
const AUTOMATIC_MAX = 30;
/** How long the runs of a schedule without a new tick are reused: if all of them have ended, and otherwise. */
const ENDED_CACHE_MS = 60000;
const OPEN_CACHE_MS = 4000;
const ERROR_CHARACTERS_MAX = 160;

const describe = (job) => {
  if (job.outcome === "acked") return { symbol: "✓", level: "good", label: "succeeded" };
  if (job.state === "dead" || ["dead", "dropped"].includes(job.outcome)) return { symbol: "✕", level: "stuck", label: "failed" };
  if (job.state === "finished") return { symbol: "–", level: "look", label: outcomeOf(job).label };
  return { symbol: job.state === "retrying" ? "↻" : "…", level: job.state === "retrying" ? "look" : "", label: (JOB_STATES[job.state]?.label ?? job.state).toLowerCase() };
};

/** Return `{refresh, forget, cell, notes, close}`. `onChange` is called when new runs have arrived. */
export const scheduleRuns = (onChange) => {
  /** Schedule name -> `{runs, notes, tick, loadedAt}`. */
  const cache = new Map();
  let isRefreshing = false;
  let isClosed = false;

  const load = async ({ name, last_at_ms: tick }) => {
    const failed = (error) => ({ runs: [], notes: [error.message] });
    cache.set(name, { ...(await get(path`v1/schedules/${name}/runs`).catch(failed)), tick, loadedAt: Date.now() });
    onChange();
  };
  const isStale = ({ name, last_at_ms: tick }) => {
    const cached = cache.get(name);
    if (!cached || cached.tick !== tick) return true;
    return Date.now() - cached.loadedAt > (cached.runs.every((job) => job.ended_at_ms) ? ENDED_CACHE_MS : OPEN_CACHE_MS);
  };
  const refresh = async (schedules) => {
    if (isRefreshing) return;
    isRefreshing = true;
    for (const [index, schedule] of schedules.entries()) if (!isClosed && (index < AUTOMATIC_MAX || cache.has(schedule.name)) && isStale(schedule)) await load(schedule);
    isRefreshing = false;
  };

  const runLink = (job) => {
    const { symbol, level, label } = describe(job);
    const title = `${time(job.tick_at_ms)} in ${job.origin ?? job.queue}: ${label}${job.error ? `, ${job.error}` : ""}`;
    return h("a", { class: level, href: jobUrl(job), title, "aria-label": title }, symbol);
  };
  const cell = (schedule) => {
    const runs = cache.get(schedule.name)?.runs;
    if (!runs) return h("button", { class: "link", click: () => load(schedule) }, "Show runs");
    if (!runs.length) return "–";
    const [latest] = runs;
    const error = latest.error?.length > ERROR_CHARACTERS_MAX ? `${latest.error.slice(0, ERROR_CHARACTERS_MAX)}…` : latest.error;
    const { label, level } = describe(latest);
    return [h("div", { class: "runs" }, runs.slice(0, 10).reverse().map(runLink)), h("small", { class: `level ${level}` }, `Latest: ${label}${error ? `: ${error}` : ""}`)];
  };
  return {
    refresh,
    cell,
    forget: (name) => cache.delete(name),
    notes: () => [...new Set([...cache.values()].flatMap((cached) => cached.notes))],
    close: () => (isClosed = true),
  };
};
