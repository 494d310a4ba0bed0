// The small charts. A point is a list that begins with its time.

import { h } from "./dom.js";
import { NONE, clock, count, duration, latency, rate } from "./format.js";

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

/** Draw lines, or with `step` a bar for each period of that many seconds. */
function chart({ title, hint, tone, columns, least, format, describe }, { points, end, span, maxGap, chosen, step }) {
  const top = ceiling(Math.max(least, ...points.map((point) => point[columns[0]] ?? 0)));
  const x = (at) => (WIDTH * (1 - (end - at) / span)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - value / top)).toFixed(1);
  const linesOf = (column, rank) =>
    runs(points, column, maxGap).map((run) => {
      const line = `M${run.map((point) => `${x(point[0])} ${y(point[column])}`).join("L")}h0`;
      const area = rank === 0 && h("path.area", { d: `${line}V${HEIGHT}H${x(run[0][0])}z` });
      return [area, h("path.line", { class: rank > 0 && "second", d: line })];
    });
  const barsOf = (column, rank) => {
    const height = (value) => Math.min(HEIGHT - 1.5, y(value)); // a single failure among many stays visible
    const bar = (point) => `M${x(point[0])} ${HEIGHT}V${height(point[column])}H${x(point[0] - 0.8 * step)}V${HEIGHT}z`;
    const bars = points.filter((point) => point[column] > 0).map(bar);
    return h("path.bars", { class: rank > 0 && "behind", d: bars.join("") });
  };
  const lines = step ? columns.map(barsOf).reverse() : columns.map(linesOf);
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

/** Calls, latency and errors. A point is [time, calls, errors, median, 99th percentile]. */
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

/** The attempts of jobs. A minute is [start, done, failed, retried, sum of the durations, longest duration]. */
export function jobCharts(minutes) {
  const pointOf = ([at, done, failed, retried, seconds, longest]) => {
    const attempts = done + failed + retried;
    return [at, done, failed, retried, attempts ? seconds / attempts : null, attempts ? longest : null];
  };
  const points = minutes.map(pointOf);
  const [end, span] = [points.at(-1)[0], 60 * points.length];
  const sum = (column) => minutes.reduce((total, minute) => total + minute[column], 0);
  const hour = pointOf([end, sum(1), sum(2), sum(3), sum(4), Math.max(...minutes.map((minute) => minute[5]))]);
  const pointed = Math.min(points.length - 1, Math.max(0, Math.floor(points.length * pointer)));
  const chosen = pointer === null ? hour : points[pointed];
  const period = pointer === null ? "in the last hour" : "in this minute";
  const time = (seconds) => (seconds < 100 ? latency(seconds) : duration(seconds));
  const perMinute = (value) => `${count(value)}/min`;
  const kinds = [
    {
      title: "Finished",
      hint: "Jobs that have succeeded",
      columns: [1],
      least: 1,
      format: perMinute,
      describe: (point) => [count(point[1]), period],
    },
    {
      title: "Failed",
      hint: "Jobs that have failed, and in grey the failed attempts that were retried",
      tone: hour[2] > 0 && "fail",
      columns: [2, 3],
      least: Math.max(1, ...points.map((point) => point[3])),
      format: perMinute,
      describe: (point) => [count(point[2]), point[3] ? `and ${count(point[3])} retried` : period],
    },
    {
      title: "Duration",
      hint: "The mean duration of an attempt, and in grey the longest",
      columns: [4, 5],
      least: Math.max(0.001, hour[5]),
      format: time,
      describe: (point) => [time(point[4]), point[4] === null ? "no attempts" : `mean · max ${time(point[5])}`],
    },
  ];
  return h(
    "div.charts",
    { "data-key": "charts" },
    kinds.map((kind) => chart(kind, { points, end, span, chosen, step: 60 })),
  );
}
