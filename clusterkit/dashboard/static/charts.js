// The small charts of calls, latency and errors. A point is [time, calls, errors, median, 99th percentile].

import { h } from "./dom.js";
import { NONE, clock, latency, rate } from "./format.js";

const [WIDTH, HEIGHT] = [300, 60];
let pointer = null; // how far along the charts the pointer is, from 0 to 1

/** Follow the pointer, so that the charts show the values under it. Return whether they must be redrawn. */
export function trackPointer(event) {
  const box = event.target.closest?.(".plot")?.getBoundingClientRect();
  const before = pointer;
  pointer = box ? Math.round((100 * (event.clientX - box.left)) / box.width) / 100 : null;
  return pointer !== before;
}

/** Return the smallest of 1, 2, 5, 10, 20 and so on that is at least the value. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((top) => top >= value);
}

/** Split the points into runs without a gap. */
function runs(points, column, maxGap) {
  const found = [];
  for (const point of points.filter((each) => each[column] !== null)) {
    if (found.length && point[0] - found.at(-1).at(-1)[0] <= maxGap) found.at(-1).push(point);
    else found.push([point]);
  }
  return found;
}

function chart({ title, hint, tone, columns, least, format, describe }, { points, end, span, maxGap, chosen }) {
  const top = ceiling(Math.max(least, ...points.map((point) => point[columns[0]] ?? 0)));
  const x = (at) => (WIDTH * (1 - (end - at) / span)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - value / top)).toFixed(1);
  const lines = columns.map((column, rank) =>
    runs(points, column, maxGap).map((run) => {
      const line = `M${run.map((point) => `${x(point[0])} ${y(point[column])}`).join("L")}h0`;
      const area = rank === 0 && h("path.area", { d: `${line}V${HEIGHT}H${x(run[0][0])}z` });
      return [area, h("path.line", { class: rank > 0 && "second", d: line })];
    }),
  );
  const [value, unit] = chosen ? describe(chosen) : [NONE, ""];
  const marker = pointer !== null && chosen && h("line.marker", { x1: x(chosen[0]), x2: x(chosen[0]), y2: HEIGHT });
  return h(
    "section.card.chart",
    { class: tone, "data-key": title },
    h("h2", { title: hint }, title),
    h("p.reading", h("strong", value), h("span.muted", unit)),
    h(
      "div.plot",
      h("span.top", format(top)),
      h(
        "svg",
        { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
        lines,
        marker,
      ),
    ),
    h("p.axis", h("span", `${span / 60} min ago`), h("span", marker ? clock(chosen[0]) : "now")),
  );
}

export function charts(all, now, { span: longest, interval }) {
  const maxGap = 3 * interval + 3;
  const span = Math.min(longest, 60 * Math.max(1, Math.ceil((now - (all[0]?.[0] ?? now)) / 60)));
  const latest = all.at(-1);
  const end = latest && now - latest[0] <= maxGap ? latest[0] : now;
  const points = all.filter(([at]) => at >= end - span);
  const wanted = end - span * (1 - (pointer ?? 1));
  const distance = (point) => Math.abs(point[0] - wanted);
  const [chosen] = points.filter((point) => distance(point) <= maxGap).sort((a, b) => distance(a) - distance(b));
  const kinds = [
    {
      title: "Calls",
      hint: "Calls and casts that the program's actors handled",
      columns: [1],
      least: 1,
      format: rate,
      describe: (point) => [rate(point[1]), "per second"],
    },
    {
      title: "Latency",
      hint: "Time spent in call handlers: the 99th percentile and the median",
      columns: [4, 3],
      least: 0.00001,
      format: latency,
      describe: (point) => [latency(point[4]), point[4] === null ? "no calls" : `p99 · median ${latency(point[3])}`],
    },
    {
      title: "Errors",
      hint: "Calls that raised or expired, crashes, and undeliverable messages",
      tone: points.some((point) => point[2] > 0) && "fail",
      columns: [2],
      least: 1,
      format: rate,
      describe: (point) => [rate(point[2]), "per second"],
    },
  ];
  return h(
    "div.charts",
    { "data-key": "charts" },
    kinds.map((kind) => chart(kind, { points, end, span, maxGap, chosen })),
  );
}
