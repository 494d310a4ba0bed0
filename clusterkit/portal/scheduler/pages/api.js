// Shows openapi.json: for each path what it does, an example, and what it answers.
function element(tag, ...content) {
  const made = document.createElement(tag)
  made.append(...content)
  return made
}

function command(method, path, {requestBody, parameters = []}) {
  const url = new URL(path.slice(1), location.href.replace(/docs\/?$/, "")).href
  if (method === "get") return `curl ${url}`
  const headers = parameters.filter(each => each.in === "header").map(each => ` -H '${each.name}: ${each.example}'`)
  const example = JSON.stringify(requestBody.content["application/json"].example)
  return `curl ${url} -H 'Content-Type: application/json'${headers.join("")} \\\n  -d '${example}'`
}

function answers(responses) {
  const table = element("table", element("tbody", ...Object.entries(responses).map(([status, {description}]) => {
    const code = element("th", status)
    code.scope = "row"
    return element("tr", code, element("td", description))
  })))
  table.className = "statuses"
  return table
}

const {info, paths} = await (await fetch("openapi.json")).json()
document.getElementById("about").textContent = info.description
document.getElementById("paths").append(...Object.entries(paths).flatMap(([path, methods]) =>
  Object.entries(methods).flatMap(([method, operation]) => [
    element("h2", element("code", `${method.toUpperCase()} ${path}`)),
    element("p", operation.summary, ". ", operation.description ?? ""),
    element("pre", command(method, path, operation)),
    answers(operation.responses),
  ])))
