// Draws time-series charts as SVG, with round axis ticks, event marks, and a cursor for pointer, touch and keyboard.

import { h, render, svg } from "./dom.js";
import { compactCount } from "./format.js";

const HEIGHT = 152;
const TOP = 18;
const BOTTOM = 20;
const LEFT = 40;
const RIGHT = 8;
/** Minimum time span of the x axis, so that the line of a new chart grows to the right. */
const SPAN_MS = 30000;
const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
/** Possible intervals between the ticks of the time axis. */
const TICK_INTERVALS = [5, 10, 15, 30].map((count) => count * SECOND).concat(
  [1, 2, 5, 10, 15, 30].map((count) => count * MINUTE),
  [1, 2, 3, 4, 6, 12].map((count) => count * HOUR),
);
const LABEL_WIDTH = 76;
const CHARACTER_WIDTH = 6.2;

/** Return a round tick interval that divides `max` into at most three parts. */
const roundStep = (max, minStep) => {
  const size = 10 ** Math.floor(Math.log10(max / 3));
  return Math.max(minStep, [1, 2, 5, 10].find((factor) => factor * size * 3 >= max * 0.999) * size);
};

/** A maximum that exceeds the percentile below by this factor is a spike, and does not stretch the y axis. */
const SPIKE_FACTOR = 4;
/** Fraction of the values that always fit on the y axis. */
const PERCENTILE = 0.95;

/** Return the highest value that the y axis must show. Short spikes are clipped, because they would flatten everything else. */
const axisMax = (values) => {
  const sorted = values.toSorted((a, b) => a - b);
  const percentile = sorted[Math.floor((sorted.length - 1) * PERCENTILE)];
  return percentile > 0 && sorted.at(-1) > percentile * SPIKE_FACTOR ? percentile * 1.5 : (sorted.at(-1) ?? 0);
};

const clock = (at, seconds = false) =>
  new Date(at).toLocaleTimeString("sv-SE", { hour: "2-digit", minute: "2-digit", ...(seconds && { second: "2-digit" }) });

/** Return the SVG path of a line, with a gap wherever more than one value is missing. */
const linePath = (points, x, y) => {
  let path = "";
  let missing = 2;
  for (const { at, value } of points) {
    if (value === null) missing += 1;
    else {
      path += `${missing > 1 ? "M" : "L"}${x(at).toFixed(1)} ${y(value).toFixed(1)}`;
      if (missing > 1) path += "h0.1"; // makes an isolated value visible as a dot
      missing = 0;
    }
  }
  return path;
};

/** Return a sparkline: a small line chart without axes. */
export const sparkline = (values) => {
  const max = Math.max(1, ...values.filter((value) => value !== null));
  const points = values.map((value, at) => ({ at, value }));
  const path = linePath(points, (at) => (at * 100) / Math.max(values.length - 1, 1), (value) => 20 - (value / max) * 20);
  return svg(
    "svg",
    { class: "sparkline", viewBox: "0 -1 100 22", preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path", { d: path }),
  );
};

const formatValue = (value) => (value === null ? "–" : value < 10 && !Number.isInteger(value) ? value.toFixed(1) : compactCount(value));

/** Draw event marks as vertical lines with labels. A label that would overlap something is shown only as a tooltip. */
const drawMarks = (marks, x, right) => {
  let free = LEFT;
  const positions = marks.map((item) => x(item.at));
  return marks.map(({ at, text, kind }, number) => {
    const position = positions[number];
    const size = text.length * CHARACTER_WIDTH;
    const isFree = (from) => from >= free && from + size <= right && !positions.some((item) => item > from && item < from + size);
    const from = [position + 4, position - 4 - size].find(isFree);
    if (from !== undefined) free = from + size;
    return svg(
      "g",
      { class: kind === "version" ? "mark deployment" : "mark" },
      svg("title", {}, `${clock(at, true)} ${text}`),
      svg("line", { x1: position, x2: position, y1: 4, y2: HEIGHT - BOTTOM }),
      from !== undefined && svg("text", { x: from, y: 12 }, text),
    );
  });
};

/**
 * Return a chart with one line for each of `names`, coloured by the CSS class `line-NAME`.
 *
 * `update(points, marks)` draws the data. A point has the time `at` and a value or null for each name; a mark has a time, a text and a kind.
 * `point(at)` shows the values at that time, or the newest values for null.
 * onPoint: called with the time that the user points at.
 * minStep: the smallest tick interval of the y axis.
 * area: the name of a line below which the area is filled.
 */
export const chart = (title, names, { minStep = 1, area, controls, onPoint } = {}) => {
  let points = [];
  let marks = [];
  let cursorTime = null;
  let x = () => 0;
  const values = h("span", { class: "values" });
  const plot = svg("svg", {
    tabindex: 0,
    role: "slider",
    "aria-label": title,
    "aria-valuemin": 0,
    "aria-valuemax": 0,
    "aria-valuenow": 0,
    pointermove: (event) => follow(event),
    pointerdown: (event) => follow(event),
    pointerleave: (event) => event.pointerType === "mouse" && onPoint(null),
    blur: () => onPoint(null),
    keydown: (event) => step(event),
  });
  const element = h("figure", { class: "chart" }, h("figcaption", {}, h("strong", {}, title), values, controls), plot);

  const nearest = (distance) => points.reduce((best, item, at) => (distance(item) < distance(points[best]) ? at : best), 0);
  const current = () => (cursorTime === null ? points.length - 1 : nearest((item) => Math.abs(item.at - cursorTime)));

  const follow = (event) => {
    const left = event.clientX - plot.getBoundingClientRect().left;
    if (points.length) onPoint(points[nearest((item) => Math.abs(x(item.at) - left))].at);
  };

  const step = (event) => {
    const to = { ArrowLeft: current() - 1, ArrowRight: current() + 1, Home: 0, End: points.length - 1 }[event.key];
    if (event.key === "Escape") onPoint(null);
    else if (to === undefined) return;
    else if (points.length) onPoint(points[Math.min(Math.max(to, 0), points.length - 1)].at);
    event.preventDefault();
  };

  const draw = () => {
    const width = plot.clientWidth;
    if (!width || !points.length) return;
    const [from, right, bottom] = [points[0].at, width - RIGHT, HEIGHT - BOTTOM];
    const until = Math.max(points.at(-1).at, from + SPAN_MS);
    const peaks = points.map((item) => Math.max(...names.map((name) => item[name] ?? 0)));
    const max = Math.max(minStep, axisMax(peaks));
    const number = roundStep(max, minStep);
    const top = Math.ceil((max * 0.999) / number) * number;
    x = (at) => LEFT + ((at - from) / (until - from)) * (right - LEFT);
    const y = (value) => bottom - (Math.min(value, top * 1.05) / top) * (bottom - TOP);
    const peak = peaks.indexOf(Math.max(...peaks));
    const distance = TICK_INTERVALS.find((item) => ((until - from) / item) * LABEL_WIDTH <= right - LEFT) ?? TICK_INTERVALS.at(-1);
    const zone = new Date(from).getTimezoneOffset() * MINUTE;
    const begin = Math.ceil((from - zone) / distance) * distance + zone;
    const times = Array.from({ length: Math.max(Math.floor((until - begin) / distance) + 1, 0) }, (_, at) => begin + at * distance);
    const numbers = Array.from({ length: Math.round(top / number) + 1 }, (_, at) => at * number);
    const paths = Object.fromEntries(names.map((name) => [name, linePath(points.map((item) => ({ at: item.at, value: item[name] })), x, y)]));
    const selected = points[current()];
    plot.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
    plot.replaceChildren(
      ...numbers.map((value) =>
        svg(
          "g",
          { class: "grid" },
          svg("line", { x1: LEFT, x2: right, y1: y(value), y2: y(value) }),
          svg("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, formatValue(Number(value.toPrecision(3)))),
        ),
      ),
      ...times.map((at) =>
        svg(
          "g",
          { class: "grid" },
          svg("line", { x1: x(at), x2: x(at), y1: TOP, y2: bottom }),
          svg("text", { x: Math.min(x(at), width - 12), y: HEIGHT - 4, "text-anchor": "middle" }, clock(at, distance < MINUTE)),
        ),
      ),
      ...(area ? [svg("path", { class: `area line-${area}`, d: areaPath(paths[area], bottom) })] : []),
      ...names.map((name) => svg("path", { class: `line line-${name}`, d: paths[name] })).reverse(),
      ...(peaks[peak] > top ? [svg("text", { class: "peak", x: Math.min(x(points[peak].at) + 4, right), y: TOP + 12 }, `↑ ${formatValue(peaks[peak])}`)] : []),
      ...drawMarks(marks.filter((item) => item.at >= from && item.at <= until), x, right),
      ...(cursorTime === null
        ? []
        : [
            svg("line", { class: "moment", x1: x(selected.at), x2: x(selected.at), y1: TOP, y2: bottom }),
            ...names
              .filter((name) => selected[name] !== null)
              .map((name) => svg("circle", { class: `line-${name}`, cx: x(selected.at), cy: y(selected[name]), r: 3 })),
          ]),
    );
    const near = marks.filter((item) => cursorTime !== null && Math.abs(x(item.at) - x(selected.at)) < 8).map((item) => item.text);
    const time = clock(selected.at, cursorTime !== null && until - from < HOUR);
    render(
      values,
      h("time", {}, time),
      names.map((name) => h("span", { class: `key line-${name}` }, `${name} ${formatValue(selected[name])}`)),
      near.map((text) => h("span", {}, text)),
    );
    plot.setAttribute("aria-valuemax", points.length - 1);
    plot.setAttribute("aria-valuenow", current());
    plot.setAttribute("aria-valuetext", [time, ...names.map((name) => `${name} ${formatValue(selected[name])}`), ...near].join(", "));
  };

  new ResizeObserver(draw).observe(plot);
  return {
    element,
    update(newPoints, newMarks) {
      [points, marks] = [newPoints, newMarks];
      draw();
    },
    point(at) {
      cursorTime = at;
      draw();
    },
  };
};

/** Return the SVG path of the area between a line and the bottom of the chart. */
const areaPath = (path, bottom) =>
  path
    .split("M")
    .filter(Boolean)
    .map((part) => {
      const positions = part.replace("h0.1", "").split("L");
      const [first, last] = [positions[0], positions.at(-1)].map((position) => position.split(" ")[0]);
      return `M${first} ${bottom}L${positions.join("L")}L${last} ${bottom}Z`;
    })
    .join("");
