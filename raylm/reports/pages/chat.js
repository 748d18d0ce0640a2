// The chat of `raylm serve` and `raylm ui` (chat.html.jinja). It uses OpenAI's API, or the same format at `data-reply`.
// Only the web UI has a `data-markdown` route, so that a model server's replicas spend no time on rendering.

const MARKDOWN_INTERVAL_MS = 100
const MARKDOWN_TIMEOUT_MS = 10_000

// One input for one or two conversations.
class ChatPanel extends HTMLElement {
  #conversations = []
  #spare = null  // the second conversation, while Compare is off
  #choices = {models: []}
  #running = null

  connectedCallback() {
    for (const log of this.querySelectorAll(".chat-log")) log.scrollTop = log.scrollHeight
    if (this.#conversations.length) return  // the user has come back to it
    this.#addListeners()
    this.#show(this.#createConversation())
    if (this.dataset.choices) this.#setChoices(JSON.parse(this.dataset.choices))
    else this.#listModels()
  }

  #control(name) {
    return this.querySelector(`[name=${name}]`)
  }

  get #tools() {
    return this.querySelector(".chat-tools textarea")
  }

  #addListeners() {
    const form = this.querySelector("form")
    const sampling = this.querySelector(".chat-sampling")
    const images = this.#control("images")
    this.#control("key")?.addEventListener("change", event => {
      credentials.token = event.target.value.trim()
      this.#listModels()
    })
    addEventListener("beforeunload", event => this.querySelector(".chat-response") && event.preventDefault())
    this.#control("compare").onclick = () => this.#toggleComparison()
    this.#control("clear").onclick = () => this.#clear()
    this.#control("stop").onclick = () => this.#running?.abort()
    this.#control("sampling").onclick = () => this.#showSampling(sampling.hidden)
    this.#control("tools").onclick = () => this.#showTools(this.querySelector(".chat-tools").hidden)
    this.#tools.oninput = () => this.#labelTools()
    sampling.addEventListener("invalid", () => this.#showSampling(true), {capture: true})
    this.#control("attach").onclick = () => (images.files.length ? this.#removeImages() : images.click())
    images.onchange = () => this.#labelImages()
    this.#control("message").onkeydown = submitOnEnter
    form.onsubmit = event => {
      event.preventDefault()
      this.#send()
    }
  }

  async #listModels() {
    const problem = this.querySelector(".chat-problem")
    try {
      const {data} = await (await call("v1/models")).json()
      this.#setChoices({models: data.map(({id}) => id)})
      problem.replaceChildren()
    } catch (error) {
      showError(problem, error.status === 401 ? Error("Enter a valid API key for this server.") : error)
    }
  }

  #setChoices(choices) {
    this.#choices = choices
    for (const conversation of this.#conversations) conversation.setChoices(choices)
    this.#control("send").disabled = !choices.models.length
    if (choices.tools?.length) this.#tools.value = JSON.stringify(choices.tools, null, 2)
    this.#labelTools()
    if (choices.is_comparing) this.#toggleComparison()
  }

  #createConversation() {
    const element = this.querySelector("template").content.firstElementChild.cloneNode(true)
    return new ChatConversation(element, send => this.#run(send))
  }

  #show(conversation) {
    conversation.addTo(this.querySelector(".chat-sides"))
    this.#conversations.push(conversation)
  }

  #toggleComparison() {
    const [first, second] = this.#conversations
    this.#control("compare").ariaPressed = String(!second)
    if (second) {
      this.#spare = this.#conversations.pop()
      return second.remove()
    }
    const added = this.#spare ?? this.#createConversation()
    this.#show(added)
    added.labelAsSecond()
    added.setChoices(this.#choices, this.#choices.models.find(id => id !== first.model))
  }

  #clear() {
    this.#running?.abort()
    for (const conversation of this.#conversations) conversation.clear()
    this.#spare?.clear()
    this.#control("message").focus()
  }

  #showSampling(isShown) {
    this.querySelector(".chat-sampling").hidden = !isShown
    this.#control("sampling").ariaExpanded = String(isShown)
  }

  #showTools(isShown) {
    this.querySelector(".chat-tools").hidden = !isShown
    this.#control("tools").ariaExpanded = String(isShown)
  }

  #labelTools() {
    this.#control("tools").textContent = this.#tools.value.trim() ? "Tools: on" : "Tools"
  }

  #readTools() {
    try {
      const tools = JSON.parse(this.#tools.value.trim() || "[]")
      if (!Array.isArray(tools)) throw Error("Put them in square brackets.")
      return tools.length ? tools : undefined
    } catch (error) {
      this.#showTools(true)
      throw Error(`The tools aren't a JSON list. ${error.message}`)
    }
  }

  // Returns the settings that the user has entered. The server has defaults for the others.
  #readSettings() {
    const inputs = [...this.querySelectorAll(".chat-sampling input")].filter(input => input.value)
    return {...Object.fromEntries(inputs.map(input => [input.name, input.valueAsNumber])), tools: this.#readTools()}
  }

  #removeImages() {
    this.#control("images").value = ""
    this.#labelImages()
  }

  #restoreImages(files) {
    const transfer = new DataTransfer()
    for (const file of files) transfer.items.add(file)
    this.#control("images").files = transfer.files
    this.#labelImages()
  }

  #labelImages() {
    const count = this.#control("images").files.length
    this.#control("attach").textContent = count ? `Remove ${count} image${count > 1 ? "s" : ""}` : "Add images"
  }

  #setRunning(controller) {
    this.#running = controller
    this.#control("send").hidden = Boolean(controller)
    this.#control("stop").hidden = !controller
  }

  // Calls `send` with the settings and the signal of Stop, unless a response is running. Returns whether it failed.
  async #run(send) {
    if (this.#running) return true
    const problem = this.querySelector(".chat-problem")
    this.#setRunning(new AbortController())
    const {signal} = this.#running
    problem.replaceChildren()
    try {
      return !(await send(this.#readSettings(), signal)) && !signal.aborted
    } catch (error) {
      showError(problem, error)
      return true
    } finally {
      this.#setRunning(null)
    }
  }

  async #send() {
    const input = this.#control("message")
    const text = input.value
    if (this.#running || this.#control("send").disabled || !text.trim()) return
    const files = [...this.#control("images").files]
    input.value = ""
    input.focus()
    this.#removeImages()
    const hasFailed = await this.#run(async (settings, signal) => {
      const prompt = {text, images: await Promise.all(files.map(readAsDataUrl))}
      const answered = await Promise.all(this.#conversations.map(each => each.send(prompt, settings, signal)))
      return answered.includes(true)
    })
    if (hasFailed && !input.value) {
      input.value = text
      this.#restoreImages(files)
    }
  }
}

// One side of the chat: a model and a system prompt. Each model has its own history, so that it never continues
// another's answers as if they were its own. run: the panel's `#run`.
class ChatConversation {
  #element
  #select
  #system
  #log
  #histories = new Map()
  #removal
  #run

  constructor(element, run) {
    this.#element = element
    this.#run = run
    this.#select = element.querySelector("select")
    this.#system = element.querySelector("textarea")
    this.#log = element.querySelector(".chat-log")
    this.#select.onchange = () => this.#showHistory()
  }

  get model() {
    return this.#select.value
  }

  // The messages that the chosen model gets, the elements that show them, and the calls that await results.
  get #history() {
    if (!this.#histories.has(this.model)) this.#histories.set(this.model, {messages: [], elements: []})
    return this.#histories.get(this.model)
  }

  #showHistory() {
    this.#log.replaceChildren(...this.#history.elements)
    this.#log.scrollTop = this.#log.scrollHeight
  }

  // Keeps the current model if it is among the new ones.
  setChoices({models, system}, preferred) {
    const chosen = this.model || preferred
    this.#select.replaceChildren(...models.map(id => new Option(id, id, false, id === chosen)))
    this.#system.value ||= system ?? ""
    this.#showHistory()
  }

  labelAsSecond() {
    this.#select.ariaLabel = "Second model"
    this.#system.ariaLabel = "Second system prompt"
  }

  clear() {
    this.#histories.clear()
    this.#showHistory()
  }

  addTo(parent) {
    this.#removal = new AbortController()
    parent.append(this.#element)
  }

  remove() {
    this.#removal.abort()
    this.#element.remove()
  }

  // Shows the prompt and streams the response. Returns whether there is a response; if not, the prompt is not sent again.
  async send({text, images}, settings, signal) {
    const parts = images.map(url => ({type: "image_url", image_url: {url}}))
    const message = {role: "user", content: parts.length ? [...parts, {type: "text", text}] : text}
    const pictures = images.map(src => create("img", {src, alt: "Attached image"}))
    const prompt = create("article", {className: "chat-prompt"}, ...pictures, text)
    this.#append(prompt)
    const isAnswered = await this.#continue([message], settings, signal)
    prompt.classList.toggle("unanswered", !isAnswered)
    return isAnswered
  }

  // Streams the response to new messages, which join the history if there is one.
  async #continue(added, settings, signal) {
    const history = this.#history
    const system = this.#system.value.trim() ? [{role: "system", content: this.#system.value}] : []
    const request = {model: this.model, messages: [...system, ...history.messages, ...added], stream: true, ...settings}
    const response = new ChatResponse(this.model, change => this.#keepAtEnd(change))
    this.#append(response.element)
    const message = await response.receive(request, AbortSignal.any([signal, this.#removal.signal]))
    if (!message.content && !message.tool_calls) return false
    history.messages.push(...added, message)
    history.calls?.close()
    history.calls = message.tool_calls && new ToolCalls(message.tool_calls, results => this.#sendResults(results))
    if (history.calls) this.#keepAtEnd(() => response.element.append(history.calls.element))
    return true
  }

  #sendResults(results) {
    this.#run((settings, signal) => this.#continue(results, settings, signal))
  }

  #append(element) {
    this.#history.elements.push(element)
    this.#log.append(element)
    this.#log.scrollTop = this.#log.scrollHeight
  }

  // Applies a change, and follows it unless the user has scrolled up.
  #keepAtEnd(change) {
    const log = this.#log
    const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40
    change()
    if (isAtEnd) log.scrollTop = log.scrollHeight
  }
}

// A response's tool calls, each with a field for its result. send: gets the results as messages.
class ToolCalls {
  #fields
  #button

  constructor(calls, send) {
    const properties = {rows: 1, required: true, placeholder: "Type the result", onkeydown: submitOnEnter}
    this.#fields = calls.map(call => create("textarea", {...properties, ariaLabel: `Result of ${call.function.name}`}))
    this.#button = create("button", {}, calls.length > 1 ? "Send results" : "Send result")
    const rows = calls.map((call, index) => [
      create("pre", {}, `${call.function.name}(${call.function.arguments})`),
      this.#fields[index],
    ])
    this.element = create("form", {className: "chat-calls"}, ...rows.flat(), this.#button)
    this.element.onsubmit = event => {
      event.preventDefault()
      send(calls.map(({id}, index) => ({role: "tool", tool_call_id: id, content: this.#fields[index].value})))
    }
  }

  // The conversation has gone on, with the results or without them.
  close() {
    for (const field of this.#fields) Object.assign(field, {disabled: true, placeholder: "No result"})
    this.#button.remove()
  }
}

// One response, with its thinking. update: applies a function that changes the element.
class ChatResponse {
  #update
  #content = new Text()
  #body = create("div", {className: "chat-content"}, this.#content)
  #isStreaming = true
  #calls = []
  #thinking = new Text()
  #details = create("details", {hidden: true}, create("summary", {}, "Thinking"), this.#thinking)

  constructor(model, update) {
    this.#update = update
    const properties = {className: "chat-response", ariaBusy: "true"}
    this.element = create("article", properties, create("h4", {}, model), this.#details, this.#body)
  }

  // Sends the request, and shows the response or the error. Returns what has arrived, as a message.
  async receive(request, signal) {
    const route = this.element.closest("chat-panel")?.dataset.markdown
    const rendering = route && this.#renderMarkdown(route)
    let calls  // unfinished ones are dropped
    try {
      const finishReason = await this.#stream(request, signal)
      if (this.#calls.length && finishReason !== "length") calls = this.#calls
      if (finishReason === "length") this.#addNote("Cut off: the response hit max tokens or the context limit.")
      else if (!this.#content.data && !calls) this.#addNote("The response is empty.")
    } catch (error) {
      if (signal.aborted) this.#addNote("Stopped.")
      else this.#add(create("p", {className: "error", role: "alert"}, error.message))
    }
    this.#isStreaming = false
    await rendering
    this.element.ariaBusy = "false"
    return {role: "assistant", content: this.#content.data, tool_calls: calls}
  }

  // Returns the finish reason.
  async #stream(request, signal) {
    const route = this.element.closest("chat-panel")?.dataset.reply ?? "v1/chat/completions"
    let finishReason
    for await (const event of readServerEvents(await call(route, {json: request, signal}))) {
      if (event.error) throw Error(event.error.message)
      const [choice] = event.choices
      finishReason ??= choice?.finish_reason
      this.#update(() => {
        this.#thinking.appendData(choice?.delta?.reasoning ?? "")
        this.#content.appendData(choice?.delta?.content ?? "")
        if (choice?.message) this.#content.data = choice.message.content
        this.#details.hidden = !this.#thinking.data
      })
      this.#calls = choice?.message?.tool_calls ?? this.#calls
      for (const part of choice?.delta?.tool_calls ?? []) this.#addToCall(part)
    }
    if (!finishReason) throw Error("The connection closed before the response finished.")
    return finishReason
  }

  #addToCall({index, id, function: part}) {
    const call = (this.#calls[index] ??= {id, type: "function", function: {name: "", arguments: ""}})
    call.function.name += part?.name ?? ""
    call.function.arguments += part?.arguments ?? ""
  }

  // Keeps rendering the content until all of it is shown, one request at a time. Falls back to plain text on an error.
  async #renderMarkdown(route) {
    let text = ""
    while (this.#isStreaming || text !== this.#content.data) {
      await new Promise(resolve => setTimeout(resolve, MARKDOWN_INTERVAL_MS))
      if (text === this.#content.data) continue
      text = this.#content.data
      const fragment = await fetchFragment(route, {json: {text}, signal: AbortSignal.timeout(MARKDOWN_TIMEOUT_MS)}).catch(() => null)
      this.#update(() => this.#body.replaceChildren(fragment ?? this.#content))
      for (const link of this.#body.querySelectorAll("a")) link.target = "_blank"  // leaving would erase the chat
    }
  }

  #add(child) {
    this.#update(() => this.element.append(child))
  }

  #addNote(text) {
    this.#add(create("p", {className: "muted"}, text))
  }
}

// Yields the JSON objects of a stream of server-sent events.
async function* readServerEvents(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  let incomplete = ""
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (incomplete + part.value).split("\n")
    incomplete = lines.pop()
    for (const line of lines) {
      if (line.startsWith("data: {")) yield JSON.parse(line.slice("data: ".length))
    }
  }
}

function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return
  event.preventDefault()
  event.target.form.requestSubmit()
}

function readAsDataUrl(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader()
    reader.onload = () => resolve(reader.result)
    reader.onerror = () => reject(Error(`${file.name} cannot be read.`))
    reader.readAsDataURL(file)
  })
}

customElements.define("chat-panel", ChatPanel)
