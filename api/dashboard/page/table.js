// A sortable, virtualized table for thousands of rows: only the visible rows are rendered.

import { h, render } from "./dom.js";
import { disableIfGone, stableRows } from "./freeze_rows_on_hover.js";

const OVERSCAN_ROWS = 4;

export class Table {
  /**
   * columns: `{name, label, value, cell, number, kind, unit, isNeeded}`. `value(row)` is the sort key, `cell(row)` the cell's content, and `kind` a CSS class: `lead`
   * columns are also shown on phones, where `unit` follows the value instead of a heading. `change` is called when the user chooses another sort order.
   * A column with `isNeeded` is shown only if that function is true for some row. The row with the key `currentKey` is highlighted.
   */
  constructor(label, columns, { sort, descending = false, key = (row) => row.name, change } = {}) {
    this.columns = columns;
    this.key = key;
    this.change = change;
    this.sorted = { name: columns.some((column) => column.value && column.name === sort) ? sort : columns[0].name, descending };
    this.rows = [];
    this.visibleRows = [];
    this.shownColumns = columns;
    this.currentKey = null;
    this.stable = stableRows(() => this.element, key);
    this.heads = columns.map((column) => this.#head(column));
    this.body = h("tbody");
    this.table = h("table", {}, h("caption", { class: "hidden" }, label), h("thead", {}, h("tr", {}, this.heads)), this.body);
    this.element = h("div", { class: "table", tabindex: "0", role: "region", "aria-label": label, scroll: () => this.#draw() }, this.table);
    new ResizeObserver(() => this.#draw()).observe(this.element);
  }

  #head(column) {
    const sort = () => {
      const isSameColumn = this.sorted.name === column.name;
      this.sorted = { name: column.name, descending: isSameColumn ? !this.sorted.descending : Boolean(column.number) };
      this.show(this.rows, true);
      this.change?.();
    };
    const title = column.value ? h("button", { type: "button", click: sort }, column.label) : column.label;
    return h("th", { scope: "col", class: this.#kind(column) }, title);
  }

  #kind(column) {
    return [column.number && "number", column.kind].filter(Boolean).join(" ");
  }

  /** Return the sort order that the user has chosen, as filter fields for the URL. */
  order() {
    const { name, descending } = this.sorted;
    return { sort: name === this.columns[0].name ? "" : name, order: descending ? "down" : "" };
  }

  /** Show these rows. They are re-sorted only while the list is not in use, unless `resort` forces it after a user's action. */
  show(rows, resort = false) {
    const { name, descending } = this.sorted;
    this.rows = this.stable.stabilize(this.#sort(rows), resort);
    this.shownColumns = this.columns.filter((column) => !column.isNeeded || this.rows.some(column.isNeeded));
    this.heads.forEach((head, index) => {
      head.hidden = !this.shownColumns.includes(this.columns[index]);
      const order = this.columns[index].name === name ? (descending ? "descending" : "ascending") : null;
      if (order) head.setAttribute("aria-sort", order);
      else head.removeAttribute("aria-sort");
    });
    this.table.setAttribute("aria-rowcount", rows.length + 1);
    this.#draw();
  }

  #sort(rows) {
    const column = this.columns.find((candidate) => candidate.name === this.sorted.name);
    const sign = this.sorted.descending ? -1 : 1;
    const valued = rows.map((row) => [column.value(row) ?? -Infinity, row]);
    valued.sort(([a, first], [b, second]) => {
      if (a !== b) return (a < b ? -1 : 1) * sign;
      return this.key(first) < this.key(second) ? -1 : 1;
    });
    return valued.map(([, row]) => row);
  }

  #row(row, index) {
    const cells = this.shownColumns.map((column) => {
      const content = column.cell(row);
      const isZero = column.number && /^(0|0\/s|–)$/.test(content);
      return h("td", { class: `${this.#kind(column)}${isZero ? " zero" : ""}`, "data-unit": column.unit }, content);
    });
    return h("tr", { "aria-rowindex": index, "data-key": this.key(row), "aria-current": this.key(row) === this.currentKey ? "true" : null }, cells);
  }

  #draw() {
    const height = parseFloat(getComputedStyle(this.element).getPropertyValue("--row"));
    const first = Math.max(0, Math.floor(this.element.scrollTop / height) - OVERSCAN_ROWS);
    const count = Math.ceil(this.element.clientHeight / height) + 2 * OVERSCAN_ROWS;
    const visible = this.rows.slice(first, first + count);
    this.visibleRows = visible;
    const spacer = (rows) => {
      const row = h("tr", { "aria-hidden": "true", class: "space" }, h("td", { colspan: this.shownColumns.length }));
      row.style.height = `${rows * height}px`;
      return row;
    };
    render(
      this.body,
      spacer(first),
      visible.map((row, index) => disableIfGone(this.#row(row, first + index + 2), this.stable.isGone(row))),
      spacer(Math.max(this.rows.length - first - visible.length, 0)),
    );
  }
}
