// The form of `#/new`. It builds the request of a fine-tuning job, shows its preview and plan, and sends it.

class NewRunForm extends HTMLElement {
  static #DELAY_MS = 400
  #update = new AbortController()
  #planning = new AbortController()
  #plannedSettings  // of the plan that's shown or under way
  #timer
  // A cloned job's `columns`, sent as is until a role or the file changes. The menus can't express the order of a join.
  #clonedColumns

  async connectedCallback() {
    if (this.form) return this.#scheduleUpdate()  // the user has come back to it
    this.form = this.querySelector("form")
    this.fields = this.form.elements
    this.form.addEventListener("input", event => this.#handleInput(event.target))
    this.fields.hub_id?.addEventListener("change", () => this.#scheduleUpdate())
    this.form.addEventListener("submit", event => event.preventDefault())
    this.fields.start.addEventListener("click", () => this.#start())
    // Otherwise, choosing the same file again after editing it would do nothing.
    for (const upload of this.querySelectorAll("[type=file]")) upload.onclick = () => (upload.value = "")
    this.#disableUnused()
    if (!this.fields.training_file.value) return
    this.#clonedColumns = JSON.parse(this.dataset.columns)
    await this.#changeFile(this.fields.training_file)
    this.#showClonedRoles()
    if (this.fields.format) this.fields.format.value = this.dataset.format
    this.#scheduleUpdate()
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

  async #handleInput(control) {
    const {training_file, validation_file, model, hub_id, recipe} = this.fields
    if (control === hub_id) return  // until it's complete, because each check downloads a model's tokenizer
    const field = control.type === "file" ? this.fields[control.dataset.for] : control
    if (field === model) recipe.value = model.selectedOptions[0].dataset.recipe
    if (field === training_file || "column" in field.dataset) this.#clonedColumns = null
    if (field === training_file || field === validation_file) await this.#changeFile(field, control.files?.[0])
    this.#disableUnused()
    this.#scheduleUpdate()
  }

  // Disabled inputs are hidden and left out of the request.
  #disableUnused() {
    const {model, hub_id, lora_rank, recipe, beta, method, eval_ratio, validation_file} = this.fields
    if (hub_id) hub_id.disabled = model.value !== ""
    lora_rank.disabled = !("lora" in recipe.selectedOptions[0].dataset)
    beta.disabled = method.value !== "dpo"
    eval_ratio.disabled = validation_file.value !== ""
  }

  #scheduleUpdate() {
    const {training_file, validation_file} = this.fields
    const signal = this.#cancelUpdate()
    this.#part("start").replaceChildren()
    if (!this.isConnected || !training_file.value || training_file.disabled || validation_file.disabled) return
    if (this.#readPlannedSettings() !== this.#plannedSettings || this.#part("plan").querySelector(".error")) this.#cancelPlan()
    this.#part("preview").ariaBusy = true
    this.#part("plan").ariaBusy = !this.#plannedSettings
    this.#timer = setTimeout(() => this.#showPreviewAndPlan(signal), NewRunForm.#DELAY_MS)
  }

  // Uploads the file chosen next to a menu, if there is one, and shows the first rows of a training file.
  async #changeFile(select, file) {
    const {training_file, method, start} = this.fields
    const upload = this.querySelector(`[data-for=${select.name}]`)
    const part = this.#part(select.name)
    this.#cancelUpdate()
    this.#cancelPlan()
    for (const name of ["preview", "plan"]) this.#part(name).replaceChildren()
    for (const control of [start, upload, select]) control.disabled = true
    try {
      if (file) await this.#upload(file, select)
      part.replaceChildren()
      if (select === training_file && select.value) await showFragment(part, `views/new/rows?file=${select.value}`)
      if (!this.#clonedColumns) method.value = part.querySelector("[data-objective]")?.dataset.objective ?? method.value
    } catch (error) {
      showError(part, error)
    }
    if (!file || !select.value) upload.value = ""  // it keeps showing the name of a file that's in use
    for (const control of [upload, select]) control.disabled = false
  }

  async #upload(file, select) {
    const {training_file, validation_file} = this.fields
    select.value = ""
    this.#showNote(select.name, `Uploading ${file.name}…`)
    const body = new FormData()
    body.append("purpose", "fine-tune")
    body.append("file", file)
    const {id, filename} = await (await call("v1/files", {method: "POST", body})).json()
    for (const menu of [training_file, validation_file]) menu.add(new Option(filename, id), 1)
    select.value = id
  }

  #showClonedRoles() {
    const roles = Object.entries(this.#clonedColumns)
    if (!roles.length) return
    for (const select of this.querySelectorAll("select[data-column]")) {
      const [role] = roles.find(([, names]) => [names].flat().includes(select.dataset.column)) ?? [""]
      if ([...select.options].some(option => option.value === role)) select.value = role
    }
  }

  async #showPreviewAndPlan(signal) {
    const preview = this.#part("preview")
    const plan = this.#part("plan")
    const json = this.#buildRequest()
    const settings = this.#readPlannedSettings()  // now, because the Hub ID can change while the preview loads
    if (!preview.querySelector(".yaml")) this.#showNote("preview", "Checking all rows…")
    if (json.model) await showFragment(preview, "views/new/preview", {json, signal})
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
    const memory = this.fields.gpu_memory_gib.value
    const path = memory ? `views/new/plan?gpu_memory_gib=${memory}` : "views/new/plan"
    await showFragment(plan, path, {json, signal: this.#planning.signal})
  }

  async #start() {
    this.#cancelUpdate()
    this.#cancelPlan()
    this.fields.start.disabled = true
    try {
      const job = await (await call("v1/fine_tuning/jobs", {json: this.#buildRequest()})).json()
      delete this.dataset.keep
      location.hash = `#/run?${new URLSearchParams({name: job.run})}`
    } catch (error) {
      showError(this.#part("start"), error)
      this.fields.start.disabled = false
    }
  }

  // Returns the body of `POST /v1/fine_tuning/jobs`. Empty controls are undefined, so JSON omits them.
  #buildRequest() {
    const read = (...names) => Object.fromEntries(names.map(name => {
      const {value, type, disabled} = this.fields[name]
      if (value === "" || disabled) return [name, undefined]
      return [name, type === "number" ? Number(value) : value]
    }))
    const type = this.fields.method.value
    return {
      model: this.fields.model.value || this.fields.hub_id.value.trim(),
      ...read("training_file", "validation_file", "recipe", "optimizer", "strategy", "system", "suffix", "seed"),
      ...read("learning_rate", "lora_rank", "eval_ratio", "max_seq_len", "max_steps", "num_workers"),
      method: {type, [type]: {hyperparameters: read("n_epochs", "batch_size", "beta")}},
      format: this.fields.format?.value || undefined,
      columns: this.#clonedColumns ?? this.#readColumns(),
    }
  }

  #readColumns() {
    const chosen = [...this.querySelectorAll("select[data-column]")].filter(select => select.value)
    const roles = Object.entries(Object.groupBy(chosen, select => select.value))
    return Object.fromEntries(roles.map(([role, selects]) => {
      const names = selects.map(select => select.dataset.column)
      return [role, names.length > 1 || "listed" in selects[0].dataset ? names : names[0]]
    }))
  }
}

customElements.define("new-run", NewRunForm)
