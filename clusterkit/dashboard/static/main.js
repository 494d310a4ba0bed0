// Connects the URL, the feed and the views, and handles the user's input.

import { confirmChange } from "./changes.js";
import { trackPointer } from "./charts.js";
import { patch, visible } from "./dom.js";
import { Feed } from "./feed.js";
import { verdictOf } from "./health.js";
import { currentRoute, href } from "./route.js";
import { SECTIONS, shell } from "./shell.js";
import { restoreTheme, toggleTheme } from "./theme.js";
import { actor, actorClass, actors } from "./views/actors.js";
import { events } from "./views/events.js";
import { job, jobs } from "./views/jobs.js";
import { locks } from "./views/locks.js";
import { overview } from "./views/overview.js";
import { keys, stores, value } from "./views/stores.js";
import { topics } from "./views/topics.js";

const VIEWS = {
  overview,
  search: overview,
  actors,
  class: actorClass,
  actor,
  stores,
  keys,
  value,
  topics,
  locks,
  jobs,
  job,
  events,
};

const feed = new Feed(draw);

function draw() {
  const { answer, outage, points, params } = feed;
  const verdict = answer && verdictOf(answer, outage);
  const page = { answer, outage, points, params, verdict, now: answer && feed.now };
  patch(document.getElementById("app"), shell(VIEWS[feed.view], page));
  const title = [verdict?.title, answer?.cluster.data.ring, "clusterkit"].filter(Boolean).join(" · ");
  if (document.title !== visible(title)) {
    document.title = visible(title);
    document.getElementById("announcer").textContent = verdict?.title ?? "";
  }
}

/** Return the view that a URL leads to. A search or a job needs something to look for. */
function viewFor(view, { key, id }) {
  if (view === "job" && !id) return "jobs";
  return Object.hasOwn(VIEWS, view) && (view !== "search" || key) ? view : "overview";
}

function navigate() {
  const { view, params } = currentRoute();
  const known = viewFor(view, params);
  const isSameView = VIEWS[known] === VIEWS[feed.view];
  const isFirst = !feed.view;
  feed.follow(known, params);
  draw();
  if (!isSameView || params.after || params.start) scrollTo(0, 0);
  if (!isFirst && document.activeElement === document.body) focusContent();
}

const focusContent = () => document.querySelector("main").focus({ preventScroll: true });

document.addEventListener("click", async (event) => {
  // The second click of a double click must not answer the dialog that the first one has opened under the pointer.
  if (event.detail > 1 && event.target.closest("dialog")) return event.preventDefault();
  const data = event.target.closest("button")?.dataset ?? {};
  if ("skip" in data) focusContent();
  if ("themeToggle" in data) {
    toggleTheme();
    draw();
  }
  if ("change" in data && event.detail < 2) {
    await confirmChange({ ...data });
    feed.refresh();
  }
});

document.addEventListener("submit", (event) => {
  const { target } = event.target.dataset;
  if (!target) return;
  event.preventDefault();
  const query = new URLSearchParams(new FormData(event.target));
  if (query.has("id")) query.set("id", query.get("id").trim()); // in a key or a prefix, a space may be meant
  if (query.get("id") === "") return;
  location.hash = `${target}${target.includes("?") ? "&" : "?"}${query}`;
});

document.addEventListener("input", ({ target }) => {
  if (target.type === "search" && !target.value && target.defaultValue) target.form.requestSubmit();
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, dialog")) return;
  const field = document.querySelector("input[type=search]");
  if (event.key === "/" && field) {
    event.preventDefault();
    field.focus();
    field.select();
  } else if (SECTIONS[event.key - 1]) {
    location.hash = href(SECTIONS[event.key - 1]);
  }
});

document.addEventListener("pointermove", (event) => trackPointer(event) && draw());
addEventListener("hashchange", navigate);
setInterval(() => feed.outage && !document.hidden && draw(), 1000); // the age of stale data keeps growing

restoreTheme();
navigate();
