// What surrounds every view: the navigation, the title, and the notices about missing or stale data.

import { h } from "./dom.js";
import { capital, clock, duration } from "./format.js";
import { toneOfSection } from "./health.js";
import { icon } from "./icons.js";
import { href } from "./route.js";
import { isDark } from "./theme.js";
import { message, name, notice } from "./widgets.js";

export const SECTIONS = ["overview", "actors", "stores", "topics", "locks", "jobs", "events"];

function navigation(view, verdict) {
  const item = (section, index) => {
    const tone = verdict && toneOfSection(verdict, section);
    return h(
      "a",
      { href: href(section), "aria-current": section === view.section && "page", "aria-keyshortcuts": index + 1 },
      icon(section),
      h("span", capital(section)),
      tone && h("span.dot", { class: tone, role: "img", "aria-label": "has a problem" }),
    );
  };
  return h("nav.sections", { "aria-label": "Sections" }, SECTIONS.map(item));
}

function topBar({ answer, outage, verdict }) {
  const cluster = answer?.cluster.data;
  const [tone, text] = outage ? ["warn", answer ? "Stale" : "Offline"] : cluster ? ["ok", "Live"] : ["", "Connecting"];
  return h(
    "header.bar-top",
    h(
      "a.brand",
      { href: href("overview") },
      h("img", { src: "icon.svg", alt: "" }),
      cluster?.ring ? name(cluster.ring) : "clusterkit",
    ),
    verdict && h("a.badge", { class: verdict.tone, href: href("overview") }, verdict.title),
    h(
      "span.liveness",
      h("span.dot", { class: tone }),
      text,
      cluster && !outage && h("span.wide", " via ", name(cluster.via)),
    ),
    answer && !answer.may_change && h("span.mode.wide", "Read-only"),
    h(
      "button.theme",
      { "data-theme-toggle": true, "aria-label": `Use the ${isDark() ? "light" : "dark"} theme` },
      icon(isDark() ? "light" : "dark"),
    ),
  );
}

function outageNotice({ outage, now }) {
  const known = outage.age !== null;
  const age = known && h("strong", `This data is from ${clock(now - outage.age)}, ${duration(outage.age)} ago. `);
  return h("div.outage", { "data-key": "outage" }, notice("warn", age, message(outage.why), " Trying again."));
}

function body(view, page) {
  const reading = page.answer?.view;
  const waiting = !page.outage && h("p.empty.loading", "Loading…");
  if (!page.answer) return waiting;
  const age = reading?.data && `The data below is from ${duration(reading.age)} ago.`;
  const why = reading?.error ? `${capital(reading.error).replace(/\.$/, "")}.` : "The cluster is slow to answer.";
  const isTroubled = !page.outage && (reading?.error || reading?.stale);
  const hasContent = reading?.data || view.standsAlone;
  return [
    isTroubled && notice(reading.data ? "warn" : "fail", message(why), " ", age),
    hasContent
      ? h(
          "div.stack",
          { class: (page.outage || (reading?.stale && !view.standsAlone)) && "stale" },
          view.render(reading?.data, page),
        )
      : !isTroubled && waiting,
  ];
}

/** Return the whole page. A view has a `section`, a `render` function, and optionally a `trail` of titles. */
export function shell(view, page) {
  const trail = [[capital(view.section), href(view.section)], ...(view.trail?.(page.params) ?? [])];
  const crumbs = trail
    .slice(0, -1)
    .map(([text, target]) => [h("a", { href: target }, name(text)), h("span.slash", "/")]);
  return [
    h("button.skip", { "data-skip": true }, "Skip to the content"),
    topBar(page),
    navigation(view, page.verdict),
    h(
      "main",
      { tabindex: -1, class: view.section },
      page.outage && outageNotice(page),
      h("h1", { class: view.standsAlone && "unseen" }, crumbs, name(trail.at(-1)[0])),
      body(view, page),
    ),
  ];
}
