// Line icons on a grid of 20 by 20.

import { h } from "./dom.js";

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const PATHS = {
  overview: `${circle(10, 10, 7.25)}${circle(10, 10, 3)}M10 2.75V7M12.6 11.5l3.7 2.1M7.4 11.5l-3.7 2.1`,
  actors: "M10 2.5l6.5 3.75v7.5L10 17.5l-6.5-3.75v-7.5zM3.5 6.25L10 10l6.5-3.75M10 10v7.5",
  stores: "M3.5 5a6.5 2.5 0 1 0 13 0a6.5 2.5 0 1 0-13 0v10a6.5 2.5 0 0 0 13 0V5M3.5 10a6.5 2.5 0 0 0 13 0",
  topics: `${circle(10, 10, 1.25)}M6.8 6.8a4.5 4.5 0 0 0 0 6.4M13.2 6.8a4.5 4.5 0 0 1 0 6.4M4.4 4.4a8 8 0 0 0 0 11.2M15.6 4.4a8 8 0 0 1 0 11.2`,
  locks: "M4.5 9h11v8h-11zM7 9V6a3 3 0 0 1 6 0v3M10 12.25v1.5",
  jobs: "M3 5.5l1.5 1.5L7 4M3 13.5l1.5 1.5L7 12M10.5 5.5H17M10.5 13.5H17",
  events: `${circle(10, 10, 7.25)}M10 6v4l2.75 1.75`,
  search: `${circle(9, 9, 5.25)}M13 13l4 4`,
  light: `${circle(10, 10, 3.25)}M10 2v1.5M10 16.5V18M2 10h1.5M16.5 10H18M4.3 4.3l1.1 1.1M14.6 14.6l1.1 1.1M4.3 15.7l1.1-1.1M14.6 5.4l1.1-1.1`,
  dark: "M16.5 11.9A7 7 0 1 1 8.1 3.5a5.75 5.75 0 0 0 8.4 8.4z",
  ok: `${circle(10, 10, 7.5)}M6.75 10.25l2.25 2.25l4.25-4.75`,
  warn: "M10 3l7.75 13.5H2.25zM10 8.5v3.25M10 14.1v.1",
  fail: `${circle(10, 10, 7.5)}M7.5 7.5l5 5M12.5 7.5l-5 5`,
  unknown: `${circle(10, 10, 7.5)}M7.9 8.1a2.15 2.15 0 1 1 3.1 1.9c-.6.35-1 .7-1 1.4M10 13.9v.1`,
};

/** Return an icon. Without a label it is a decoration, which screen readers skip. */
export function icon(name, label) {
  const meaning = label ? { role: "img", "aria-label": label } : { "aria-hidden": "true" };
  return h("svg.icon", { class: name, viewBox: "0 0 20 20", ...meaning }, h("path", { d: PATHS[name] }));
}
