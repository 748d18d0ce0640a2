// The chat of `raylm serve` and `raylm ui` (chat.html.jinja). It uses OpenAI's API, or the same format at `data-reply`.
// Only the web UI has a `data-markdown` route, so that a model server's replicas spend no time on rendering.

const MARKDOWN_INTERVAL_MS = 100
const MARKDOWN_TIMEOUT_MS = 10_000

// One input for one or two sides, each of which shows a model's conversation.
class ChatPanel extends HTMLElement {
  #sides = []
  #isComparing = false
  #conversations = new Map()
  #models = []
  #running = null

  connectedCallback() {
    const choices = JSON.parse(this.dataset.choices ?? "{}")
    if (!this.#sides.length) this.#setUp(choices)
    if (choices.models) this.#setModels(choices.models)  // a run that's loaded again may have lost or gained its base
    else this.#listModels()
    for (const conversation of this.#conversations.values()) conversation.scrollToEnd()
  }

  #setUp({system, tools, is_comparing}) {
    this.#addListeners()
    this.#sides = [...this.querySelectorAll(".chat-side")].map(element => new ChatSide(element, system, () => this.#showSides()))
    this.#isComparing = Boolean(is_comparing)
    if (tools?.length) this.#tools.value = JSON.stringify(tools, null, 2)
    this.#labelTools()
    this.#showSides()
  }

  #control(name) {
    return this.querySelector(`[name=${name}]`)
  }

  get #tools() {
    return this.querySelector(".chat-tools textarea")
  }

  #addListeners() {
    const form = this.querySelector(".chat-composer")
    const sampling = this.querySelector(".chat-sampling")
    const images = this.#control("images")
    this.#control("key")?.addEventListener("change", event => {
      credentials.token = event.target.value.trim()
      this.#listModels()
    })
    addEventListener("beforeunload", event => {
      if ([...this.#conversations.values()].some(({log}) => log.hasChildNodes())) event.preventDefault()
    })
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
      this.#setModels(data.map(({id}) => id))
      problem.replaceChildren()
    } catch (error) {
      showError(problem, error.status === 401 ? Error("Enter a valid API key for this server.") : error)
    }
  }

  #setModels(models) {
    const [first, second] = this.#sides
    this.#models = models
    first.setModels(models)
    second.setModels(models, models.find(id => id !== first.model))
    this.#control("send").disabled = !models.length
    this.#showSides()
  }

  get #shownSides() {
    return this.#sides.slice(0, this.#isComparing ? 2 : 1)
  }

  // A model that's on both sides, such as to compare system prompts, has a second conversation.
  #showSides() {
    const [first, second] = this.#sides
    this.#control("compare").ariaPressed = String(this.#isComparing)
    if (!this.#isComparing) second.element.remove()
    else if (!second.element.parentNode) first.element.after(second.element)
    for (const side of this.#shownSides) {
      const key = JSON.stringify([side.model, side === second && side.model === first.model])
      if (!this.#conversations.has(key)) {
        this.#conversations.set(key, new ChatConversation(side.model, this.dataset, send => this.#run(send)))
      }
      side.show(this.#conversations.get(key))
    }
  }

  #toggleComparison() {
    const [first, second] = this.#sides
    this.#isComparing = !this.#isComparing
    if (!this.#isComparing) second.conversation.stop()
    else if (second.model === first.model) second.model = this.#models.find(id => id !== first.model) ?? first.model
    this.#showSides()
  }

  #clear() {
    this.#running?.abort()
    for (const conversation of this.#conversations.values()) conversation.clear()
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
    if (this.#running || !this.querySelector(".chat-composer").reportValidity()) return true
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
      const answered = await Promise.all(this.#shownSides.map(side => side.conversation.send(prompt, settings, signal)))
      return answered.includes(true)
    })
    if (hasFailed && !input.value) {
      input.value = text
      this.#restoreImages(files)
    }
  }
}

// A place for a conversation, under its model and system prompt. onChoose: called when the user picks a model.
class ChatSide {
  #select
  #system

  constructor(element, system, onChoose) {
    this.element = element
    this.#select = element.querySelector("select")
    this.#select.onchange = onChoose
    this.#system = element.querySelector("textarea")
    this.#system.value = system ?? ""
    this.#system.oninput = () => (this.conversation.system = this.#system.value)
  }

  get model() {
    return this.#select.value
  }

  set model(id) {
    this.#select.value = id
  }

  // Keeps the current model if it is among the new ones.
  setModels(models, preferred) {
    const chosen = models.includes(this.model) ? this.model : preferred
    this.#select.replaceChildren(...models.map(id => new Option(id, id, false, id === chosen)))
  }

  // A new conversation starts with the system prompt that's already on this side.
  show(conversation) {
    this.conversation = conversation
    conversation.system ??= this.#system.value
    this.#system.value = conversation.system
    if (this.element.contains(conversation.log)) return
    this.element.querySelector(".chat-log")?.remove()
    this.element.append(conversation.log)
    conversation.scrollToEnd()
  }
}

// One model's system prompt and history, so that it never continues another's answers as if they were its own.
// routes: the panel's `dataset`. run: the panel's `#run`.
class ChatConversation {
  system = null
  log = create("div", {className: "chat-log", role: "log", ariaLabel: "Conversation", tabIndex: 0})
  #history = {messages: [], calls: null}  // what the model gets, and the calls that await results
  #stopping = new AbortController()
  #model
  #routes
  #run

  constructor(model, routes, run) {
    this.#model = model
    this.#routes = routes
    this.#run = run
  }

  clear() {
    this.#history = {messages: [], calls: null}
    this.log.replaceChildren()
  }

  stop() {
    this.#stopping.abort()
    this.#stopping = new AbortController()
  }

  scrollToEnd() {
    this.log.scrollTop = this.log.scrollHeight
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
    const system = this.system.trim() ? [{role: "system", content: this.system}] : []
    const request = {model: this.#model, messages: [...system, ...history.messages, ...added], stream: true, ...settings}
    const response = new ChatResponse(this.#model, this.#routes, change => this.#keepAtEnd(change))
    this.#append(response.element)
    const message = await response.receive(request, AbortSignal.any([signal, this.#stopping.signal]))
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
    this.log.append(element)
    this.scrollToEnd()
  }

  // Applies a change, and follows it unless the user has scrolled up.
  #keepAtEnd(change) {
    const {log} = this
    const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40
    change()
    if (isAtEnd) this.scrollToEnd()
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
  #routes
  #update
  #content = new Text()
  #body = create("div", {className: "chat-content"}, this.#content)
  #isStreaming = true
  #calls = []
  #thinking = new Text()
  #details = create("details", {hidden: true}, create("summary", {}, "Thinking"), this.#thinking)

  constructor(model, routes, update) {
    this.#routes = routes
    this.#update = update
    const properties = {className: "chat-response", ariaBusy: "true"}
    this.element = create("article", properties, create("h4", {}, model), this.#details, this.#body)
  }

  // Sends the request, and shows the response or the error. Returns what has arrived, as a message.
  async receive(request, signal) {
    const rendering = this.#routes.markdown && this.#renderMarkdown(this.#routes.markdown)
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
    const route = this.#routes.reply ?? "v1/chat/completions"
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
