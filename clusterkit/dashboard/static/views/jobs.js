// Background jobs: the charts, the counts by name, one page of jobs, the schedules, and a single job.

import { changeAllButton, changeButton } from "../changes.js";
import { jobCharts } from "../charts.js";
import { h } from "../dom.js";
import { NONE, capital, clock, count, duration, plural, relative } from "../format.js";
import { href } from "../route.js";
import {
  badge, bar, card, code, empty, facts, finder, keyPager, link, muted, name, pager, table, tally,
} from "../widgets.js";

const TONES = { failed: "fail", running: "active", waiting: "", scheduled: "", done: "ok", cancelled: "", expired: "warn" };
const ACTIONS = { failed: "retry", cancelled: "retry", expired: "retry", running: "cancel", waiting: "cancel", scheduled: "cancel" };

const stateBadge = (row) => badge(TONES[row.state], row.state);
const action = (row) => ACTIONS[row.state] && changeButton(ACTIONS[row.state], row.id);

function progressOf({ state, progress }) {
  if (state !== "running" || !progress) return null;
  const { done, total, message } = progress;
  return [
    total > 0 && bar(done / total),
    `${count(done)}${total ? ` of ${count(total)}` : ""}`,
    message && muted(" · ", h("bdi", message)),
  ];
}

function obstacleOf(row) {
  if (row.paused) return "paused";
  if (row.unserved?.length) return `no worker for the queue ${row.unserved.join(" and ")}`;
  if (!row.workers) return "no worker";
  return row.unfit > 0 && `${count(row.unfit)} waiting for a worker that the arguments fit`;
}

function queuesOf(row) {
  return Object.entries(row.queues ?? {})
    .map(([queue, waiting]) => (waiting ? `${queue} (${count(waiting)})` : queue))
    .join(", ");
}

function countsCard(counts, { answer }) {
  const ofState = (state, kind = "number") => [
    capital(state),
    (row) => tally(row[state], state === "failed" && "fail"),
    kind,
  ];
  const columns = [
    ["Name", (row) => [link(row.name, "jobs", { name: row.name }), obstacleOf(row) && h("small.warn", obstacleOf(row))]],
    counts.some(queuesOf) && ["Queues", (row) => (queuesOf(row) ? name(queuesOf(row)) : muted(NONE)), "wide"],
    ofState("scheduled", "number wide"),
    ofState("waiting"),
    ofState("running", answer.may_change ? "number wide" : "number"),
    ofState("done", "number wide"),
    ofState("failed"),
    counts.some((row) => row.expired) && ofState("expired"),
    ["Longest wait", (row) => (row.oldest_id ? duration(row.oldest_age) : muted(NONE)), "number wide"],
    ["Workers", (row) => tally(row.workers), "number wide"],
    answer.may_change && ["", (row) => changeButton(row.paused ? "resume" : "pause", row.name), "number"],
  ];
  return card(
    "Jobs by name",
    null,
    table("Jobs by name", columns, counts, (row) => row.name),
  );
}

function chartsOf({ minutes, reporting, asked }) {
  const note = `The charts cover ${reporting} of ${plural(asked, "member")}. The others do not answer.`;
  return [reporting > 0 && jobCharts(minutes), reporting < asked && h("p.muted", note)];
}

/** The buttons that change all jobs of the filter, on every page. */
function changesOfAll({ state, totals }, only = "") {
  const button = (action, number, adjective, chosen) => {
    const subject = `${plural(number, `${adjective} job`)}${only && ` named ${only}`}`;
    return number > 0 && changeAllButton(action, subject, only, chosen);
  };
  const unfinished = totals.scheduled + totals.waiting + totals.running;
  return [
    (state === "failed" || state === "all") && button("retry-all", totals.failed, "failed", "failed"),
    ACTIONS[state] === "cancel" && button("cancel-all", totals[state], state, state),
    state === "all" && button("cancel-all", unfinished, "unfinished", ""),
  ];
}

function toolbar(data, { answer, params }) {
  const total = data.totals[data.state] ?? Object.values(data.totals).reduce((sum, number) => sum + number);
  const isById = params.order === "id";
  const other = href("jobs", { name: params.name, state: data.state, order: isById ? "" : "id" });
  const switchOrder = h("a", { href: other }, isById ? "Newest first" : "By id");
  return h(
    "div.toolbar",
    muted(`${plural(total, "job")}, ${isById ? "by id" : "newest first"} · `, switchOrder),
    answer.may_change && h("div.chips", changesOfAll(data, params.name)),
  );
}

function listCard(data, { answer, params, now }) {
  const tab = (state) =>
    h(
      "a",
      {
        href: href("jobs", { name: params.name, state, order: params.order }),
        "aria-current": state === data.state && "true",
      },
      capital(state),
    );
  const text = (row) => (row.waiting_for ? `Waiting for ${row.waiting_for}` : row.error);
  const taskOf = (row) => row.task && h("small", name(row.task));
  const queueOf = (row) => row.queue && h("small", "queue ", name(row.queue));
  const note = (row) => progressOf(row) ?? (text(row) && h("bdi.preview", text(row)));
  const columns = [
    ["Job", (row) => [link(row.id, "job", { id: row.id }), h("small", name(row.name)), taskOf(row), queueOf(row)]],
    ["State", stateBadge, "tight"],
    ["Progress or error", note, "wide third"],
    ["Attempts", (row) => count(row.attempts), "number wide"],
    ["Enqueued", (row) => relative(row.enqueued_at, now), "number wide"],
    answer.may_change && ["", action, "number"],
  ];
  const hasExpired = data.state === "expired" || data.counts.some((row) => row.expired);
  const states = Object.keys(TONES).filter((state) => state !== "expired" || hasExpired);
  const search = finder("Find a job by its id", "job", {}, "id");
  const nothing = data.is_sorting ? "The jobs are being sorted by time. This happens once." : "There are no such jobs.";
  return card(
    "Jobs",
    h("div.filters", h("nav.tabs", { "aria-label": "States" }, [...states, "all"].map(tab)), search),
    (data.jobs.length > 0 || data.is_sorting) && toolbar(data, { answer, params }),
    data.jobs.length ? table("Jobs", columns, data.jobs, (row) => row.id) : empty(nothing),
    keyPager("jobs", { ...params, state: data.state }, !data.is_sorting && data.next),
  );
}

function schedulesCard(schedules, more, { answer, params, now }) {
  const idle = (row) => (row.paused ? "paused" : row.saved || row.members ? "unknown" : "no member");
  const next = (row) =>
    row.next_at === null ? badge("warn", idle(row)) : [relative(row.next_at, now), h("small", clock(row.next_at))];
  const actions = (row) =>
    !row.members && [
      row.saved && [changeButton(row.paused ? "resume-schedule" : "pause-schedule", row.name), " "],
      changeButton("remove-schedule", row.name),
    ];
  const after = (schedule) => href("jobs", { ...params, schedule });
  const columns = [
    ["Schedule", (row) => [h("strong", name(row.name)), row.job !== row.name && h("small", name(row.job))]],
    ["Cron", (row) => [h("code", row.expression), h("small", row.timezone)], "tight"],
    ["Last job", (row) => (row.last_id ? link(row.last_id, "job", { id: row.last_id }) : muted(NONE)), "wide"],
    ["Next run", next, "number"],
    answer.may_change && schedules.some((row) => !row.members) && ["", actions, "number"],
  ];
  return card(
    "Schedules",
    null,
    table("Schedules", columns, schedules, (row) => row.name),
    pager("", ["First", params.schedule && after("")], ["Next", more && after(schedules.at(-1).name)]),
  );
}

function threadsCard(problems) {
  const columns = [
    ["Job", (row) => [h("bdi", row.what), h("small", row.why)]],
    ["Worker", (row) => name(row.node), "tight"],
  ];
  return card(
    "Threads that keep running",
    null,
    table("Threads", columns, problems, (row) => problems.indexOf(row)),
  );
}

function stepsCard({ steps, more }, now) {
  const child = ([id, state]) => h("small", link(id, "job", { id }), " ", h("span", { class: TONES[state] }, state));
  const counted = (counts) => Object.entries(counts).map(([state, number]) => `${count(number)} ${state}`);
  const outcome = (row) => {
    const error = row.error && h("bdi.preview.fail", row.error);
    const until = row.until && `Until ${clock(row.until)}`;
    if (row.job)
      return [
        name(row.job),
        `: ${counted(row.counts).join(", ") || NONE}`,
        (error || until) && h("small", error || until),
        Object.entries(row.children).map(child),
      ];
    if (error) return error;
    return row.kind === "step" || row.has_result ? h("bdi.preview", row.result[0]) : until || muted("No value yet");
  };
  const columns = [
    ["Step", (row) => [h("strong", name(row.name)), h("small", row.kind)]],
    ["Result or children", outcome],
    ["Stored", (row) => relative(row.at, now), "number wide"],
  ];
  return card(
    "Steps",
    more && muted(`The last ${steps.length}`),
    table("Steps", columns, steps, (row) => steps.indexOf(row)),
  );
}

export const jobs = {
  section: "jobs",
  trail: (params) => (params.name ? [[params.name]] : []),
  render(data, page) {
    const only = page.params.name;
    const counts = data.counts.filter((row) => !only || row.name === only);
    const schedules = data.schedules.filter((row) => !only || row.job === only);
    if (!counts.length && !schedules.length && !data.jobs.length)
      return card("Jobs", null, empty("There are no jobs or schedules."));
    const threads = page.answer.health.data?.rows.find((row) => row.name === "job threads")?.problems ?? [];
    return [
      threads.length > 0 && threadsCard(threads),
      data.history && chartsOf(data.history),
      counts.length > 0 && countsCard(counts, page),
      (schedules.length > 0 || page.params.schedule) && schedulesCard(schedules, data.more_schedules, page),
      listCard(data, page),
    ];
  },
};

export const job = {
  section: "jobs",
  trail: (params) => [[params.id ?? ""]],
  render(data, { answer, now }) {
    const moment = (at) => at && [clock(at), muted(` · ${relative(at, now)}`)];
    return [
      card(
        "Job",
        answer.may_change && action(data),
        facts(
          ["Name", link(data.name, "jobs", { name: data.name })],
          ["Task", data.task && name(data.task)],
          ["State", stateBadge(data)],
          ["Waiting for", data.waiting_for && h("bdi", data.waiting_for)],
          ["Progress", progressOf(data)],
          ["Error", data.error && h("bdi.fail", data.error.slice(0, 1000))],
          ["Attempts", count(data.attempts)],
          ["Queue", data.queue && name(data.queue)],
          ["Priority", data.priority || null],
          ["Worker", data.worker && name(data.worker)],
          ["Schedule", data.schedule && name(data.schedule)],
          ["Parent", data.parent && link(data.parent, "job", { id: data.parent })],
          ["Key", data.key && name(data.key)],
          ["Unique key", data.unique_key && name(data.unique_key)],
          ["Enqueued", moment(data.enqueued_at)],
          ["Due", data.state === "scheduled" ? moment(data.due_at) : null],
          ["Start by", data.started_at ? null : moment(data.expires_at)],
          ["Started", moment(data.started_at)],
          ["Finished", moment(data.finished_at)],
        ),
      ),
      data.steps.length > 0 && stepsCard(data, now),
      data.traceback && card("Traceback", null, code([data.traceback, false])),
      data.args && card("Arguments", null, code(data.args)),
      data.kwargs && card("Keyword arguments", null, code(data.kwargs)),
      data.result && card("Result", null, code(data.result)),
    ];
  },
};
