// Background jobs: the charts, the counts by name, one page of jobs, the schedules, and a single job.

import { changeAllButton, changeButton } from "../changes.js";
import { jobCharts } from "../charts.js";
import { h } from "../dom.js";
import { NONE, capital, clock, count, duration, plural, preview, relative } from "../format.js";
import { problemsOf } from "../health.js";
import { href } from "../route.js";
import {
  badge, bar, card, code, cutNote, empty, facts, finder, foot, keyPager, link, muted, name, pager, table, tally,
} from "../widgets.js";

const TONES = {
  failed: "fail", running: "active", waiting: "", scheduled: "", done: "ok", cancelled: "", expired: "warn",
};
const ACTIONS = {
  failed: "retry", cancelled: "retry", expired: "retry", running: "cancel", waiting: "cancel", scheduled: "cancel",
};

const stateBadge = (row) => badge(TONES[row.state], row.state);

/** A retry changes `enqueued_at`, so that field tells the run on the page from any later one. */
const action = ({ state, id, name: job, enqueued_at }) =>
  ACTIONS[state] && changeButton(ACTIONS[state], id, { enqueued_at }, `${job}, ${state}`);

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
  const ofState = (state) => [capital(state), (row) => tally(row[state], state === "failed" && "fail"), "number"];
  const obstacle = (row) => obstacleOf(row) && h("small.warn", obstacleOf(row));
  const columns = [
    ["Name", (row) => [link(row.name, "jobs", { name: row.name }), obstacle(row)]],
    counts.rows.some(queuesOf) && ["Queues", (row) => (queuesOf(row) ? name(queuesOf(row)) : muted(NONE))],
    ofState("scheduled"),
    ofState("waiting"),
    ofState("running"),
    ofState("done"),
    ofState("failed"),
    counts.rows.some((row) => row.expired) && ofState("expired"),
    ["Longest wait", (row) => (row.oldest_id ? duration(row.oldest_age) : muted(NONE)), "number"],
    ["Workers", (row) => tally(row.workers), "number"],
    answer.may_change && ["", (row) => changeButton(row.paused ? "resume" : "pause", row.name), "number"],
  ];
  return card(
    "Jobs by name",
    null,
    table("Jobs by name", columns, counts.rows, (row) => row.name),
    cutNote(counts, "names"),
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
  const taskOf = (row) => row.task && row.task !== row.name && h("small", name(row.task));
  const queueOf = (row) => row.queue && h("small", "queue ", name(row.queue));
  const note = (row) => progressOf(row) ?? (text(row) && h("bdi.preview", text(row)));
  const columns = [
    ["Job", (row) => [link(row.id, "job", { id: row.id }), h("small", name(row.name)), taskOf(row), queueOf(row)]],
    ["State", stateBadge, "tight"],
    ["Progress or error", note, "third"],
    ["Attempts", (row) => count(row.attempts), "number"],
    ["Enqueued", (row) => relative(row.enqueued_at, now), "number"],
    answer.may_change && ["", action, "number"],
  ];
  const hasExpired = data.state === "expired" || data.totals.expired > 0;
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
  const button = (change, { name: schedule, job, expression, timezone }) =>
    changeButton(change, schedule, { job, expression, timezone }, `${job}, ${expression}`);
  const actions = (row) =>
    !row.members && [
      row.saved && [button(row.paused ? "resume-schedule" : "pause-schedule", row), " "],
      button("remove-schedule", row),
    ];
  const after = (schedule) => href("jobs", { ...params, schedule });
  const columns = [
    ["Schedule", (row) => [h("strong", name(row.name)), row.job !== row.name && h("small", name(row.job))]],
    ["Cron", (row) => [h("code", row.expression), h("small", row.timezone)], "tight"],
    ["Last job", (row) => (row.last_id ? link(row.last_id, "job", { id: row.last_id }) : muted(NONE))],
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
    ["Worker", (row) => name(row.node)],
  ];
  return card(
    "Threads that keep running",
    null,
    table("Threads", columns, problems.rows, (row) => problems.rows.indexOf(row)),
    cutNote(problems, "threads"),
  );
}

function stepsCard({ steps, more }, now) {
  const child = ([id, state]) => h("small", link(id, "job", { id }), " ", h("span", { class: TONES[state] }, state));
  const counted = (counts) => Object.entries(counts).map(([state, number]) => `${count(number)} ${state}`);
  const children = (row) => {
    const listed = Object.entries(row.children);
    const rest = Object.values(row.counts).reduce((sum, number) => sum + number, 0) - listed.length;
    return [listed.map(child), rest > 0 && h("small", `and ${count(rest)} more`)];
  };
  const outcome = (row) => {
    const error = row.error && h("bdi.preview.fail", row.error);
    const until = row.until && `Until ${clock(row.until)}`;
    if (row.job)
      return [
        name(row.job),
        `: ${counted(row.counts).join(", ") || NONE}`,
        (error || until) && h("small", error || until),
        children(row),
      ];
    if (error) return error;
    if (row.kind === "step" || row.has_result) return h("bdi.preview", preview(row.result));
    return until || muted("No value yet");
  };
  const columns = [
    ["Step", (row) => [h("strong", name(row.name)), h("small", row.kind)]],
    ["Result or children", outcome],
    ["Stored", (row) => relative(row.at, now), "number"],
  ];
  return card(
    "Steps",
    more && muted(`The last ${steps.length}`),
    table("Steps", columns, steps, (row) => steps.indexOf(row)),
  );
}

const retryHint = (command) => foot("This page is read-only. To retry the job, run ", h("code.command", command));

export const jobs = {
  section: "jobs",
  trail: (params) => (params.name ? [[params.name]] : []),
  render(data, page) {
    const { counts, schedules } = data;
    if (!counts.count && !schedules.length && !data.jobs.length)
      return card("Jobs", null, empty("There are no jobs or schedules."));
    const threads = problemsOf(page.answer, "job threads");
    return [
      threads.count > 0 && threadsCard(threads),
      data.history && chartsOf(data.history),
      counts.count > 0 && countsCard(counts, page),
      (schedules.length > 0 || page.params.schedule) && schedulesCard(schedules, data.more_schedules, page),
      listCard(data, page),
    ];
  },
};

export const job = {
  section: "jobs",
  trail: (params) => [[params.id ?? ""]],
  render(data, { answer, now }) {
    if (data.is_missing) return card("Job", null, empty("There is no job with this id. It may have been purged."));
    const moment = (at) => at && [clock(at), muted(` · ${relative(at, now)}`)];
    return [
      card(
        "Job",
        answer.may_change && action(data),
        facts(
          ["Name", link(data.name, "jobs", { name: data.name })],
          ["Task", data.task && data.task !== data.name ? name(data.task) : null],
          ["State", stateBadge(data)],
          ["Waiting for", data.waiting_for && h("bdi", data.waiting_for)],
          ["Progress", progressOf(data)],
          ["Error", data.error && h("bdi.fail", data.error)],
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
        !answer.may_change && ACTIONS[data.state] === "retry" && retryHint(data.retry_command),
      ),
      data.steps.length > 0 && stepsCard(data, now),
      data.traceback && card("Traceback", null, code(data.traceback, "last")),
      data.args && card("Arguments", null, code(data.args)),
      data.kwargs && card("Keyword arguments", null, code(data.kwargs)),
      data.result && card("Result", null, code(data.result)),
    ];
  },
};
