// Texts go into the page by textContent and append(), so nothing that others have written becomes HTML.
const find = id => document.getElementById(id)
const rows = new Map(), cards = new Map()  // the elements of each worker and host: they are changed in place, so the focus stays

function element(tag, className, ...content) {
  const made = document.createElement(tag)
  made.className = className
  made.append(...content)
  return made
}

function put(place, text) {
  if (place.textContent !== text) place.textContent = text
}

const size = bytes => bytes >= 2 ** 30 ? `${(bytes / 2 ** 30).toFixed(1)} GB` : `${Math.round(bytes / 2 ** 20)} MB`
const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`

function time(since) {
  const seconds = Math.max(0, Date.now() / 1000 - since)
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]])
    if (seconds >= length) return `${Math.floor(seconds / length)} ${unit}`
  return `${Math.floor(seconds)} s`
}

// Bring the children of a parent into line with a list, by their ids
function update(parent, known, list, id, make, fill) {
  const wanted = new Set(list.map(id))
  for (const [name, made] of known) if (!wanted.has(name)) {
    made.remove()
    known.delete(name)
  }
  list.forEach((each, place) => {
    if (!known.has(id(each))) known.set(id(each), make(each))
    const made = known.get(id(each))
    if (parent.children[place] !== made) parent.insertBefore(made, parent.children[place] ?? null)
    fill(made, each)
  })
}

function makeHost(host) {
  const load = element("meter", "")
  load.max = 100
  load.high = 85
  load.setAttribute("aria-label", `Processor load of ${host.name}`)
  const title = element("p", "", element("strong", "", host.name), element("span", ""))
  return element("li", "", title, element("p", "quiet"), load)
}

function fillHost(card, host) {
  const [title, facts, load] = card.children
  put(title.lastChild, plural(host.workers, "worker"))
  put(facts, `CPU ${Math.round(host.cpu ?? 0)} %, ${size(host.memory ?? 0)} of ${size(host.memory_total ?? 0)}`)
  load.value = host.cpu ?? 0
}

function makeWorker(worker) {
  const name = element("th", "", worker.id)
  name.scope = "row"
  const numbers = ["CPU", "Memory", "Since"].map(title => {
    const cell = element("td", "number")
    cell.dataset.name = title
    return cell
  })
  const stop = element("button", "danger", "Stop")
  stop.setAttribute("aria-label", `Stop ${worker.id}`)
  stop.onclick = () => ask(worker.id)
  const state = element("td", "", element("span", "state"), element("span", "why"))
  return element("tr", "", name, state, element("td", ""), ...numbers, element("td", "", stop))
}

function fillWorker(row, worker) {
  const [, state, host, cpu, memory, since, stop] = row.children
  state.firstChild.className = `state ${worker.state}`
  put(state.firstChild, worker.state)
  const restarts = worker.restarts ? plural(worker.restarts, "restart") : ""
  put(state.lastChild, [restarts, worker.why].filter(Boolean).join(", "))
  put(host, worker.host || "none")
  put(cpu, worker.pid ? `${(worker.cpu ?? 0).toFixed(1)} %` : "")
  put(memory, worker.memory ? size(worker.memory) : "")
  put(since, worker.since ? time(worker.since) : "")
  stop.firstChild.disabled = worker.state === "stopping"
}

function show({hosts, workers, failure}) {
  update(find("hosts"), cards, hosts, host => host.name, makeHost, fillHost)
  update(find("workers"), rows, workers, worker => worker.id, makeWorker, fillWorker)
  find("no-hosts").hidden = hosts.length > 0 || Boolean(failure)
  const counts = new Map()
  for (const {state} of workers) counts.set(state, (counts.get(state) ?? 0) + 1)
  put(find("caption"), [...counts].map(([state, count]) => `${count} ${state}`).join(", ") || "None yet.")
  put(find("summary"), failure ? `State unknown: ${failure}` : `${plural(workers.length, "worker")} on ${plural(hosts.length, "host")}`)
  const tasks = [...new Set(hosts.flatMap(host => host.tasks))].sort(), task = find("task")
  if (tasks.join("\n") !== [...task.options].map(each => each.value).join("\n")) {
    const chosen = task.value
    task.replaceChildren(...tasks.map(each => new Option(each, each, false, each === chosen)))
  }
}

function tell(text, isBad = false) {
  find("notice").className = isBad ? "notice bad" : "notice"
  find("notice").textContent = text
}

const authorization = () => sessionStorage.getItem("token") ? {Authorization: `Bearer ${sessionStorage.getItem("token")}`} : {}

async function send(path, data, headers = {}) {
  try {
    const response = await fetch(path, {
      method: "POST",
      headers: {"Content-Type": "application/json", ...authorization(), ...headers},
      body: JSON.stringify(data),
    })
    const answer = await response.json()
    if (response.ok) return answer
    tell(answer.message, true)
  } catch {
    tell("No answer. Try again.", true)
  }
}

async function ask(worker) {
  const dialog = find("stopping")
  find("question").textContent = `Stop ${worker}? It will not start again.`
  dialog.returnValue = ""
  dialog.showModal()
  await new Promise(closed => dialog.addEventListener("close", closed, {once: true}))
  if (dialog.returnValue && await send("manage/stop", {workers: [worker]})) tell(`${worker} is being stopped.`)
}

// One key for each set that a person wants, so that a second try after a lost answer makes no second set
const newKey = () => [...crypto.getRandomValues(new Uint8Array(6))].map(each => (each % 36).toString(36)).join("")
let key = newKey()

find("start").onsubmit = async event => {
  event.preventDefault()
  const task = find("task").value
  const done = await send("manage/create", {taskName: task, threadCount: find("count").value}, {"Idempotency-Key": key})
  if (!done) return
  key = newKey()
  tell(`${plural(done.created.length, "worker")} of ${task} created.`)
}
find("start").onchange = () => { key = newKey() }

// EventSource cannot send a header, so the stream is read with fetch
async function follow() {
  const response = await fetch("manage/events", {headers: authorization()})
  const {message} = response.ok ? {} : await response.json()
  find("login").hidden = response.status !== 401  // with no await until the listener below, or a token could be missed
  if (!response.ok) {
    put(find("summary"), response.status === 401 ? `Not signed in: ${message}` : `State unknown: ${message}`)
    if (response.status === 401) await new Promise(entered => find("login").addEventListener("submit", entered, {once: true}))
    return response.status === 401
  }
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  for (let rest = "", part; !(part = await reader.read()).done;) {
    const events = (rest + part.value).split("\n\n")
    rest = events.pop()
    for (const event of events) if (event.startsWith("data: ")) show(JSON.parse(event.slice(6)))
  }
  throw new Error("the stream has ended")
}

find("login").onsubmit = event => {
  event.preventDefault()
  sessionStorage.setItem("token", find("token").value.trim())
  find("token").value = ""
}

for (;;) {
  const hasNewToken = await follow().catch(() => put(find("summary"), "Connection lost. Trying again ..."))
  if (!hasNewToken) await new Promise(later => setTimeout(later, 1000))
}
