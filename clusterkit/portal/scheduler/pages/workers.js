// Shows the hosts and workers of the event stream, and starts and stops workers.
// Texts go into the page by textContent and append(), so nothing that others have written becomes HTML.

const SILENCE = 6000; // milliseconds without a byte of the stream after which the data is stale: three heartbeats
const TIMEOUT = 20_000; // milliseconds for a change
const RETRY = 1000; // milliseconds between two connections

const find = (id) => document.getElementById(id);

// The elements of each worker and host. They are changed in place, so that the focus stays.
const rows = new Map();
const cards = new Map();

// -- texts and elements

function element(tag, className, ...content) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...content);
  return made;
}

/** Show a text. An unchanged text is left alone, so that a selection stays. */
function put(place, text) {
  if (place.textContent !== text) place.textContent = text;
}

/** Like `put`, for a message in which backticks enclose code. */
function putMessage(place, text) {
  const parts = text.split(/`([^`]+)`/);
  if (place.textContent === parts.join("")) return;
  place.replaceChildren(...parts.map((part, index) => (index % 2 ? element("code", "", part) : part)));
}

const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

function size(bytes) {
  return bytes >= 2 ** 30 ? `${(bytes / 2 ** 30).toFixed(1)} GB` : `${Math.round(bytes / 2 ** 20)} MB`;
}

/** Format the time that has passed since a Unix time. */
function elapsed(since) {
  const seconds = Math.max(0, Date.now() / 1000 - since);
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= length) return `${Math.floor(seconds / length)} ${unit}`;
  }
  return `${Math.floor(seconds)} s`;
}

function tell(text, isBad = false) {
  find("notice").classList.toggle("bad", isBad);
  putMessage(find("notice"), text);
}

/** Give `parent` one child for each item of a list. `known` has the children by the id of their item. */
function update(parent, known, list, idOf, make, fill) {
  const wanted = new Set(list.map(idOf));
  for (const [id, made] of known) {
    if (wanted.has(id)) continue;
    made.remove();
    known.delete(id);
  }
  list.forEach((item, place) => {
    if (!known.has(idOf(item))) known.set(idOf(item), make(item));
    const made = known.get(idOf(item));
    if (parent.children[place] !== made) parent.insertBefore(made, parent.children[place] ?? null);
    fill(made, item);
  });
}

// -- hosts and workers

function makeHost(host) {
  const load = element("meter", "");
  load.max = 100;
  load.high = 85;
  load.setAttribute("aria-label", `Processor load of ${host.name}`);
  const title = element("p", "", element("strong", "", host.name), element("span", ""));
  return element("li", "", title, element("p", "quiet"), load);
}

function fillHost(card, host) {
  const [title, facts, load] = card.children;
  put(title.lastChild, plural(host.workers, "worker"));
  put(facts, `CPU ${Math.round(host.cpu ?? 0)} %, ${size(host.memory ?? 0)} of ${size(host.memory_total ?? 0)}`);
  load.value = host.cpu ?? 0;
}

/** A cell that shows its column's heading on a phone. */
function namedCell(heading, className) {
  const cell = element("td", className);
  cell.dataset.name = heading;
  return cell;
}

function makeWorker(worker) {
  const name = element("th", "", worker.id);
  name.scope = "row";
  const state = element("td", "", element("span", "state"), element("span", "why"));
  const numbers = ["CPU", "Memory", "Since"].map((heading) => namedCell(heading, "number"));
  const stop = element("button", "danger", "Stop");
  stop.setAttribute("aria-label", `Stop ${worker.id}`);
  stop.onclick = () => confirmStop(worker.id);
  return element("tr", "", name, state, namedCell("Host", ""), ...numbers, element("td", "", stop));
}

function fillWorker(row, worker) {
  const [, state, host, cpu, memory, since, stop] = row.children;
  state.firstChild.className = `state ${worker.state}`;
  put(state.firstChild, worker.state);
  const restarts = worker.restarts && plural(worker.restarts, "restart");
  const why = worker.state !== "unknown" && worker.why; // the notice about stale data gives that cause once
  putMessage(state.lastChild, [restarts, why].filter(Boolean).join(", "));
  put(host, worker.host || "none");
  put(cpu, worker.pid ? `${(worker.cpu ?? 0).toFixed(1)} %` : "");
  put(memory, worker.memory ? size(worker.memory) : "");
  put(since, worker.since ? elapsed(worker.since) : "");
  stop.firstChild.disabled = worker.state === "stopping";
}

function show({ hosts, workers }) {
  update(find("hosts"), cards, hosts, (host) => host.name, makeHost, fillHost);
  showWorkers(workers);
  offerTasks(hosts.flatMap((host) => host.tasks));
  find("no-hosts").hidden = hosts.length > 0;
  put(find("summary"), `${plural(workers.length, "worker")} on ${plural(hosts.length, "host")}`);
}

function showWorkers(workers) {
  update(find("workers"), rows, workers, (worker) => worker.id, makeWorker, fillWorker);
  const counts = [...Map.groupBy(workers, (worker) => worker.state)].map(([state, all]) => `${all.length} ${state}`);
  put(find("caption"), counts.join(", ") || "None yet.");
  if (find("stopping").open && !rows.has(find("stopping").dataset.worker)) find("stopping").close("gone");
}

// -- stale data

let currentAt = null; // the Unix time at which the data was last known to be current
let failure = ""; // why the data is not current

/** Note that the data is current, or `why` it is not. */
function setFailure(why) {
  failure = why;
  if (!failure) currentAt = Date.now() / 1000;
  showFailure();
}

function showFailure() {
  document.body.classList.toggle("stale", Boolean(failure));
  find("stale").hidden = !failure;
  if (!failure) return;
  const clock = currentAt && new Date(currentAt * 1000).toLocaleTimeString("en-GB");
  put(find("summary"), "State unknown");
  put(find("stale-since"), clock ? `This data is from ${clock}, ${elapsed(currentAt)} ago.` : "There is no data.");
  putMessage(find("stale-why"), failure);
}

// -- changes

function authorization() {
  const token = sessionStorage.getItem("token");
  return token ? { Authorization: `Bearer ${token}` } : {};
}

/** Send a change, and return the answer. After a failure, tell the user and return nothing. */
async function send(path, data, headers = {}) {
  tell("Waiting for the answer ...");
  try {
    const response = await fetch(path, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...authorization(), ...headers },
      body: JSON.stringify(data),
      signal: AbortSignal.timeout(TIMEOUT),
    });
    const answer = await response.json();
    if (response.ok) return answer;
    tell(answer.message, true);
  } catch {
    tell("No answer. The change may have been made, or may still be made. It is safe to try again.", true);
  }
}

/** Ask before a worker is stopped. `showWorkers` ends the dialog if the worker goes, since its id can be reused. */
async function confirmStop(worker) {
  const dialog = find("stopping");
  find("question").textContent = `Stop ${worker}? It will not start again.`;
  dialog.dataset.worker = worker;
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  if (dialog.returnValue === "gone") tell(`${worker} is already gone.`);
  if (dialog.returnValue !== "stop") return;
  if (await send("manage/stop", { workers: [worker] })) tell(`${worker} is being stopped.`);
}

/** List the tasks. The chosen one stays chosen even if no host has it any more. */
function offerTasks(offered) {
  const field = find("task");
  const chosen = field.value;
  const tasks = [...new Set([...offered, chosen].filter(Boolean))].sort();
  const textOf = (task) => (offered.includes(task) ? task : `${task} (no host has it)`);
  const options = [field.options[0], ...tasks.map((task) => new Option(textOf(task), task))];
  if (options.length === field.length && options.every((option, index) => option.isEqualNode(field[index]))) return;
  field.replaceChildren(...options);
  field.value = chosen;
}

// All requests for one filled-in form have the same key, so that they create one set of workers between them.
const newKey = () => [...crypto.getRandomValues(new Uint8Array(6))].map((byte) => (byte % 36).toString(36)).join("");
let key = newKey();

async function start(event) {
  event.preventDefault();
  const [task, sentKey] = [find("task").value, key];
  const request = { taskName: task, threadCount: find("count").value };
  const done = await send("manage/create", request, { "Idempotency-Key": sentKey });
  if (!done) return;
  tell(`${plural(done.workers.length, "worker")} of ${task} created.`);
  if (key !== sentKey) return; // the form has been changed meanwhile
  key = newKey();
  find("task").value = ""; // another set needs another choice
}

// -- the event stream

/** Read the stream until it fails, or is silent for too long. Return whether it was refused for lack of a token. */
async function follow() {
  const connection = new AbortController();
  let timer;
  const extend = () => {
    clearTimeout(timer);
    timer = setTimeout(() => connection.abort(), SILENCE);
  };

  // EventSource cannot send a header, so the stream is read with fetch.
  extend();
  const response = await fetch("manage/events", { headers: authorization(), signal: connection.signal });
  if (!response.ok) {
    const { message } = await response.json();
    setFailure(response.status === 401 ? `Not signed in: ${message}.` : `The Transfer says: ${message}.`);
    return response.status === 401;
  }

  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    extend();
    const events = (rest + part.value).split("\n\n");
    rest = events.pop();
    events.forEach(receive);
  }
  throw new Error("the stream has ended");
}

function receive(event) {
  if (event.startsWith(":")) setFailure(failure); // a heartbeat: nothing has changed
  if (!event.startsWith("data: ")) return;
  const data = JSON.parse(event.slice("data: ".length));
  if (data.failure) showWorkers(data.workers);
  else show(data);
  setFailure(data.failure ? `The Transfer says: ${data.failure}.` : "");
}

async function signIn() {
  find("login").hidden = false;
  await new Promise((resolve) => find("login").addEventListener("submit", resolve, { once: true }));
  sessionStorage.setItem("token", find("token").value.trim());
  find("token").value = "";
  find("login").hidden = true;
}

// The second click of a double click must neither submit the emptied form, nor answer a dialog that has just opened.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form button")) event.preventDefault();
});
find("login").onsubmit = (event) => event.preventDefault();
find("start").onsubmit = start;
find("start").onchange = () => (key = newKey());
setInterval(showFailure, 1000); // the age of stale data keeps growing

for (;;) {
  const needsToken = await follow().catch(() => setFailure("The Transfer does not answer. Trying again."));
  await (needsToken ? signIn() : new Promise((resolve) => setTimeout(resolve, RETRY)));
}
