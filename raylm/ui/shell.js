// The token and the navigation of `raylm ui`. The address `#/NAME?QUERY` shows the HTML of `views/NAME?QUERY`.
//
// While a view has elements with `data-live` and an id, it is requested again, and those that have changed are replaced.
// If an element has `data-refresh="NAME?QUERY"`, that view is requested instead.
// A button with `data-post="PATH"` sends a POST request, and updates the view, or opens the one in `data-then`.
// If it has `data-confirm`, it asks that question first.
// An element with `data-keep`, such as the chat, outlives its view, and comes back in place of one with the same value.
// It takes over that one's `data-` attributes.

const REFRESH_MS = 3000
const TOKEN_KEY = `raylm.token:${location.pathname}`
const view = document.getElementById("view")
const login = document.getElementById("login")
const connection = document.getElementById("connection")
const refusal = create("div")
const keptElements = new Map()
let visit = new AbortController()

function setToken(token) {
  credentials.token = token
  localStorage.setItem(TOKEN_KEY, token)
}

// Returns a view's HTML as a fragment. Live elements remember their HTML as it was sent.
async function fetchView(signal, address = location.hash.slice(2)) {
  const content = await fetchFragment(`views/${address}`, {signal})
  for (const element of content.querySelectorAll("[data-live]")) element.sentHtml = element.outerHTML
  return content
}

function restoreKeptElements(content) {
  for (const element of content.querySelectorAll("[data-keep]")) {
    const kept = keptElements.get(element.dataset.keep) ?? element
    keptElements.set(element.dataset.keep, kept)
    Object.assign(kept.dataset, element.dataset)
    element.replaceWith(kept)
  }
  return content
}

async function navigate() {
  // The token is in the fragment of the address, which a browser never sends, so no proxy can log it.
  const token = new URLSearchParams(location.hash.slice(1)).get("token")
  if (token) setToken(token)
  if (!/^#\/[a-z-]+(\?|$)/.test(location.hash)) history.replaceState(null, "", "#/runs")
  visit.abort()
  visit = new AbortController()
  const {signal} = visit
  const section = /^#\/(new|chat)\b/.exec(location.hash)?.[0] ?? "#/runs"
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === section ? "page" : null
  connection.hidden = true
  login.hidden = true
  try {
    view.replaceChildren(restoreKeptElements(await fetchView(signal)))
    document.title = `${view.querySelector("h1")?.textContent ?? ""} · raylm`
    scrollTo(0, 0)
  } catch (error) {
    if (signal.aborted) return
    showError(view, error)
    login.hidden = error.status !== 401
    if (error.status === 401 && !credentials.token) view.replaceChildren()
  }
  while (view.querySelector("[data-live]")) {
    await new Promise(resolve => setTimeout(resolve, REFRESH_MS))
    if (signal.aborted) return
    if (!document.hidden) await refresh(signal)
  }
}

async function refresh(signal) {
  try {
    const content = await fetchView(signal, view.querySelector("[data-refresh]")?.dataset.refresh)
    for (const element of view.querySelectorAll("[data-live]")) {
      const latest = content.getElementById(element.id)
      if (!latest && element.hasAttribute("data-waiting")) return void navigate()  // what the view has waited for is there
      if (latest && latest.sentHtml !== element.sentHtml) replaceInPlace(element, latest)
    }
    connection.hidden = true
    view.dispatchEvent(new Event("refresh", {bubbles: true}))
  } catch (error) {
    if (signal.aborted) return
    connection.textContent = `This page is not up to date: ${error.message}`
    connection.hidden = false
  }
}

// Replaces an element, and keeps the keyboard focus and the scroll positions of its tables.
function replaceInPlace(element, latest) {
  const listScrollable = root => [root, ...root.querySelectorAll(".scroll")]
  const positions = listScrollable(element).map(({scrollLeft, scrollTop}) => [scrollLeft, scrollTop])
  const focused = element.querySelector(":focus")
  element.replaceWith(latest)
  // Only an identical control gets the focus, so that a key meant for Stop can't press Resume.
  if (focused) [...latest.querySelectorAll(focused.localName)].find(other => other.isEqualNode(focused))?.focus({preventScroll: true})
  listScrollable(latest).forEach((scrollable, index) => scrollable.scrollTo(...positions[index] ?? [0, 0]))
}

view.addEventListener("click", async event => {
  const button = event.target.closest("button[data-post]")
  if (!button || (button.dataset.confirm && !confirm(button.dataset.confirm))) return
  button.disabled = true
  refusal.replaceChildren()
  const {signal} = visit
  const {post, then} = button.dataset
  try {
    await call(post, {method: "POST"})
    if (signal.aborted) return
    if (!then) await refresh(signal)
    else if (then === location.hash) navigate()
    else location.hash = then
  } catch (error) {
    showError(refusal, error)
    view.prepend(refusal)  // not next to the button, which the next update replaces
  }
  button.disabled = false
})

login.addEventListener("submit", event => {
  event.preventDefault()
  setToken(event.target.token.value.trim())
  navigate()
})

credentials.token = localStorage.getItem(TOKEN_KEY) ?? ""
addEventListener("hashchange", navigate)
navigate()
// Plotly takes longer to start than the charts of any run to draw, so it loads before it is needed. A chart reports a failure.
loadPlotly().catch(() => {})
