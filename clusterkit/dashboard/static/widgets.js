// The parts that the views are built from.

import { h } from "./dom.js";
import { count, names } from "./format.js";
import { icon } from "./icons.js";
import { href } from "./route.js";

/** A titled section. `aside` is shown at the end of its heading. */
export function card(title, aside, ...body) {
  return h("section.card", { "data-key": title }, h("header", h("h2", title), aside && h("div.aside", aside)), body);
}

/** A name that a user chose. It cannot change the direction of the text around it. */
export const name = (text) => h("bdi.name", text === "" ? h("span.muted", "(empty)") : text);
export const link = (text, view, params) => h("a", { href: href(view, params) }, name(text));
export const badge = (tone, text) => h("span.badge", { class: tone }, text);
export const muted = (...text) => h("span.muted", text);
export const empty = (...text) => h("p.empty", text);
export const notice = (tone, ...text) =>
  h("p.notice", { class: tone, "data-key": "notice" }, icon(tone), h("span", text));

export const foot = (...text) => h("p.foot", text);

/** A message of the cluster, in which backticks enclose code. */
export const message = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", part) : part));

/** Say that the server has cut a list, if it has. `noun` is in the plural. */
export function cutNote({ rows, count: total }, noun) {
  return rows.length < total && foot(`${count(rows.length)} of ${count(total)} ${noun} are shown.`);
}

/** Say that a view lacks the part of some members, if it does. */
export function silenceNotice(members, noun) {
  return members.length > 0 && notice("warn", `The ${noun} of ${names(members, 8)} are missing: there was no report.`);
}

/** A count that is grey at zero, and otherwise has a tone. */
export const tally = (value, tone) => h("span", { class: value ? tone : "muted" }, count(value));

export function bar(fraction) {
  const width = `${Math.min(100, Math.max(0, 100 * fraction)).toFixed(1)}%`;
  return h("svg.bar", { "aria-hidden": "true" }, h("rect", { width, height: "100%", rx: 2 }));
}

/**
 * A table. A column is [heading, function of a row, classes]: "number" aligns it to the right, and "tight" keeps it
 * on one line. `keyOf` identifies a row, so that its buttons stay with it. On a phone, each cell repeats its heading.
 */
export function table(label, columns, rows, keyOf) {
  const shown = columns.filter(Boolean);
  const heading = ([text, , kind]) => h("th", { class: kind, scope: "col" }, text || h("span.unseen", "Actions"));
  const line = (row) =>
    h(
      "tr",
      { "data-key": keyOf(row) },
      shown.map(([text, cell, kind]) => h("td", { class: kind, "data-heading": text || null }, cell(row))),
    );
  const content = h(
    "table",
    { "aria-label": label },
    h("thead", h("tr", shown.map(heading))),
    h("tbody", rows.map(line)),
  );
  return h("div.scroll", { "data-key": label }, content);
}

/** Large figures in a row; each is [label, value, tone]. */
export function figures(...items) {
  const figure = ([label, value, tone]) => h("div.card", h("dt", label), h("dd", { class: tone }, value));
  return h("dl.figures", items.filter(Boolean).map(figure));
}

/** Labelled values, one below the other; each is [label, value]. Those without a value are left out. */
export function facts(...items) {
  const given = items.filter((item) => item && item[1] !== null && item[1] !== undefined);
  return h(
    "dl.facts",
    given.map(([label, value]) => h("div", h("dt", label), h("dd", value))),
  );
}

/** A value that the server has formatted, as [text, whether it was cut]. */
export function code([text, isCut], part = "first") {
  const note = isCut && foot(`Only the ${part} ${count([...text].length)} characters are shown.`);
  return [h("pre", { tabindex: 0 }, text), note];
}

/** A form with one field. Submitting it opens a view with the field added to `params`. */
export function finder(label, view, params, field, value) {
  const input = { type: "search", name: field, value: value ?? "", placeholder: label, "aria-label": label };
  return h(
    "form.finder",
    { role: "search", "data-target": href(view, params) },
    icon("search"),
    h("input", { ...input, maxlength: 1024, autocomplete: "off", autocapitalize: "off", spellcheck: "false" }),
    h("kbd", { "aria-hidden": "true" }, "/"),
  );
}

/** Links to other pages of a list; each is [text, link or nothing]. */
export function pager(summary, ...steps) {
  if (!steps.some(([, target]) => target)) return null;
  const step = ([text, target]) => h("a.button", { href: target || null, class: !target && "disabled" }, text);
  return h("nav.pager", { "aria-label": "Pages" }, muted(summary), steps.map(step));
}

/** The pager of a list that continues after its last key. */
export function keyPager(view, params, last) {
  const first = params.after && href(view, { ...params, after: "" });
  return pager("", ["First", first], ["Next", last && href(view, { ...params, after: last })]);
}

/** The pager of a list whose length is known. */
export function rowPager(view, params, { start, size, count: total }) {
  const from = (row) => href(view, { ...params, start: row });
  return pager(
    `${count(start + 1)}–${count(Math.min(total, start + size))} of ${count(total)}`,
    ["Previous", start > 0 && from(Math.max(0, start - size))],
    ["Next", start + size < total && from(start + size)],
  );
}
