// Helpers of all scripts. Rows and completions are added as text nodes, or as HTML that the server has escaped.

// Returns a new element. Children are nodes or text.
function create(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties)
  element.append(...children)
  return element
}

// The bearer token of all requests: an API key of `raylm serve`, or the token of `raylm ui`.
const credentials = {token: ""}

class RequestError extends Error {
  constructor(message, status) {
    super(message)
    this.status = status
  }
}

// Sends a request to the page's server, and returns the response. Throws RequestError with the server's message.
// path: relative, because the page can have a route prefix. options: fetch's options, plus `json` for a JSON body.
async function call(path, {json, ...options} = {}) {
  const headers = {}
  if (credentials.token) headers.authorization = `Bearer ${credentials.token}`
  if (json !== undefined) {
    headers["content-type"] = "application/json"
    options = {method: "POST", body: JSON.stringify(json), ...options}
  }
  const response = await fetch(path, {headers, ...options}).catch(error => {
    throw error instanceof TypeError ? new Error("Can't reach the server. Check that it's running, then try again.") : error
  })
  if (response.ok) return response
  const body = await response.json().catch(() => ({}))
  throw new RequestError(body.error?.message ?? `The server responded with status ${response.status}.`, response.status)
}

// Returns a response as a fragment. Nothing else parses HTML, and the server escapes all data in what it sends as text/html.
async function fetchFragment(path, options) {
  const response = await call(path, options)
  if (!response.headers.get("content-type")?.startsWith("text/html")) throw new Error("Page not found.")
  return create("template", {innerHTML: await response.text()}).content
}

// Replaces the content of an element by HTML that the server has rendered, or by the message of the error.
async function showFragment(element, path, options) {
  try {
    element.replaceChildren(await fetchFragment(path, options))
  } catch (error) {
    if (error.name !== "AbortError") showError(element, error)
  }
}

function showError(element, error) {
  element.replaceChildren(create("p", {className: "error", role: "alert"}, error.message))
}
