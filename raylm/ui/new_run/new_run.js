// The form of `#/new`. It builds the request of a fine-tuning job, shows its preview and plan, and sends it.
// The tab's sessionStorage has a draft of what the user has entered, so that it survives links and reloads.

class NewRunForm extends HTMLElement {
  static #DELAY_MS = 400
  static #RETRY_MS = 3000
  #update = new AbortController()
  #planning = new AbortController()
  #plannedSettings  // of the plan that's shown or under way
  #timer
  #draftKey
  #entries  // by control name. The other controls keep the page's value, or follow the model or the file.

  connectedCallback() {
    this.form = this.querySelector("form")
    this.fields = this.form.elements
    this.files = [...this.querySelectorAll("data-file")]
    this.form.addEventListener("input", event => event.target.name && this.#handleInput(event.target))
    this.form.addEventListener("choose", () => this.#handleChange())
    this.fields.hub_id?.addEventListener("change", () => this.#scheduleUpdate())
    this.form.addEventListener("submit", event => event.preventDefault())
    this.fields.start.addEventListener("click", () => this.#start())
    this.fields.clear.addEventListener("click", () => this.#reset())
    this.#draftKey = `raylm.draft:${location.pathname}${location.hash}`
    if ("clone" in this.dataset) {  // its draft belongs to this history entry, so Clone run always starts from the run
      history.replaceState({draft: history.state?.draft ?? Date.now()}, "")
      this.#draftKey += `:${history.state.draft}`
    }
    this.#restoreDraft()
  }

  disconnectedCallback() {
    this.#cancelUpdate()
    this.#cancelPlan()
  }

  #part(name) {
    return this.querySelector(`[data-part=${name}]`)
  }

  #showNote(name, text) {
    this.#part(name).replaceChildren(create("p", {className: "muted"}, text))
  }

  // Ends the requests for the previous values of the form, and returns the signal for new ones.
  #cancelUpdate() {
    clearTimeout(this.#timer)
    this.#update.abort()
    this.#update = new AbortController()
    return this.#update.signal
  }

  #cancelPlan() {
    this.#planning.abort()
    this.#planning = new AbortController()
    this.#plannedSettings = undefined
  }

  // Returns the settings that affect a plan. Planning is slow, so it only starts over when these change.
  #readPlannedSettings() {
    const withoutUnplanned = (key, value) => (["suffix", "learning_rate", "beta", "seed"].includes(key) ? undefined : value)
    const {learning_rate, gpu_memory_gib} = this.fields
    const isRateAuto = !learning_rate.value  // the plan shows the rate that it chose
    return JSON.stringify([this.#buildRequest(), gpu_memory_gib.value, isRateAuto], withoutUnplanned)
  }

  #restoreDraft() {
    const {entries = {}, files = []} = JSON.parse(sessionStorage.getItem(this.#draftKey)) ?? {}
    this.#entries = entries
    for (const [name, value] of Object.entries(entries)) {
      const control = this.fields[name]
      const isOffered = !control?.options || [...control.options].some(option => option.value === value)
      if (control && isOffered) control[control.type === "checkbox" ? "checked" : "value"] = value
    }
    customElements.upgrade(this)
    this.files.forEach((file, index) => file.prepare(files[index]))
    for (const file of this.files) file.load()
  }

  #saveDraft() {
    const draft = {entries: this.#entries, files: this.files.map(file => file.choices)}
    sessionStorage.setItem(this.#draftKey, JSON.stringify(draft))
  }

  #reset() {
    sessionStorage.removeItem(this.#draftKey)
    location.reload()
  }

  #handleInput(control) {
    this.#entries[control.name] = control.type === "checkbox" ? control.checked : control.value
    // The Hub ID waits until it's complete, because each check downloads a model's tokenizer.
    if (control === this.fields.hub_id) this.#saveDraft()
    else this.#handleChange()
  }

  #handleChange() {
    const {model, recipe, method} = this.fields
    const [training, validation] = this.files
    const isOpen = control => !("clone" in this.dataset || control.name in this.#entries)
    if (isOpen(recipe)) recipe.value = model.selectedOptions[0].dataset.recipe
    if (isOpen(method)) method.value = training.objective ?? method.value
    validation.follow(training.layout)
    this.#saveDraft()
    this.#disableUnused()
    this.#scheduleUpdate()
  }

  // Disabled inputs are hidden and left out of the request.
  #disableUnused() {
    const {model, hub_id, lora_rank, recipe, beta, method, eval_ratio} = this.fields
    if (hub_id) hub_id.disabled = model.value !== ""
    lora_rank.disabled = !("lora" in recipe.selectedOptions[0].dataset)
    beta.disabled = method.value !== "dpo"
    eval_ratio.disabled = this.files[1].choices.file !== ""
  }

  #scheduleUpdate() {
    const [training, validation] = this.files
    const signal = this.#cancelUpdate()
    this.#part("start").replaceChildren()
    if (!this.isConnected) return
    const noFile = training.choices.file ? "" : "Choose a file to preview what the model will see."
    const missingStep = training.missingStep || noFile || validation.missingStep
    if (missingStep) return this.#waitFor(missingStep)
    if (this.#readPlannedSettings() !== this.#plannedSettings || this.#part("plan").querySelector(".error")) this.#cancelPlan()
    this.fields.start.disabled = !this.#buildRequest().model  // the run repeats the preview's checks
    this.#part("preview").ariaBusy = true
    this.#part("plan").ariaBusy = !this.#plannedSettings
    this.#timer = setTimeout(() => this.#showPreviewAndPlan(signal), NewRunForm.#DELAY_MS)
  }

  #waitFor(step) {
    this.#cancelPlan()
    this.fields.start.disabled = true
    this.#part("preview").ariaBusy = this.#part("plan").ariaBusy = false
    this.#showNote("preview", step)
    this.#showNote("plan", "Steps, time and memory appear once the data is ready.")
  }

  async #showPreviewAndPlan(signal) {
    const preview = this.#part("preview")
    const plan = this.#part("plan")
    const json = this.#buildRequest()
    const settings = this.#readPlannedSettings()  // now, because the Hub ID can change while the preview loads
    if (json.model) await this.#showPreview(json, signal)
    else this.#showNote("preview", "Type the model's Hub ID, then press Enter.")
    if (signal.aborted) return
    preview.ariaBusy = plan.ariaBusy = false
    const isValid = preview.querySelector(".yaml") !== null
    this.fields.start.disabled = !isValid
    if (!isValid) {
      this.#cancelPlan()
      return this.#showNote("plan", json.model ? "Fix the error in the preview first." : "Choose a model first.")
    }
    if (this.#plannedSettings) return
    this.#plannedSettings = settings
    this.#showNote("plan", "Estimating steps, time and memory. This can take a minute, but you don't have to wait.")
    const memory = encodeURIComponent(this.fields.gpu_memory_gib.value.trim())
    const path = memory ? `views/new/plan?gpu_memory_gib=${memory}` : "views/new/plan"
    await showFragment(plan, path, {json, signal: this.#planning.signal})
  }

  async #showPreview(json, signal) {
    const preview = this.#part("preview")
    if (!preview.querySelector(".yaml")) this.#showNote("preview", "Checking all rows…")
    try {
      preview.replaceChildren(await fetchFragment("views/new/preview", {json, signal}))
    } catch (error) {
      if (signal.aborted) return
      showError(preview, error)
      if (!error.status) this.#timer = setTimeout(() => this.#scheduleUpdate(), NewRunForm.#RETRY_MS)  // no connection
    }
  }

  // By the time the server answers, the user may have left this form and begun another.
  async #start() {
    const draft = sessionStorage.getItem(this.#draftKey)
    this.form.inert = true
    this.#showNote("start", "Starting…")
    try {
      const {run} = await (await call("views/new/start", {json: this.#buildRequest()})).json()
      if (sessionStorage.getItem(this.#draftKey) === draft) sessionStorage.removeItem(this.#draftKey)
      if (this.isConnected) location.hash = `#/run?${new URLSearchParams({name: run})}`
    } catch (error) {
      this.form.inert = false
      showError(this.#part("start"), error)
      this.fields.start.focus()
    }
  }

  // Returns a JobRequest. Empty controls are undefined, so JSON omits them.
  #buildRequest() {
    const read = (...names) => Object.fromEntries(names.map(name => {
      const {value, placeholder, dataset, disabled, inputMode} = this.fields[name]
      if (value === "" || disabled) return [name, undefined]
      if (!("number" in dataset)) return [name, value]
      if (["", placeholder].includes(value.trim()) && !Number.isFinite(parseFloat(value))) return [name, undefined]
      const isNumber = Number.isFinite(Number(value)) && !(inputMode === "numeric" && value.includes("."))  // 1.000 isn't 1
      return [name, isNumber ? Number(value) : value]  // the server explains a mistyped number
    }))
    const type = this.fields.method.value
    const [training, validation] = this.files
    return {
      model: this.fields.model.value || this.fields.hub_id.value.trim(),
      ...read("recipe", "optimizer", "strategy", "system", "suffix", "seed"),
      ...read("learning_rate", "lora_rank", "eval_ratio", "max_seq_len", "max_steps", "num_workers"),
      method: {type, [type]: {hyperparameters: read("n_epochs", "batch_size", "beta")}},
      skip_bad_rows: this.fields.skip_bad_rows.checked || undefined,
      training_file: training.choices.file,
      ...training.layout,
      ...(validation.choices.file && {validation_file: validation.choices.file, validation_layout: validation.layout}),
    }
  }
}

customElements.define("new-run", NewRunForm)
