// The form of `#/new`. It builds the request of a fine-tuning job, shows its preview and plan, and sends it.

class NewRunForm extends HTMLElement {
  static #DELAY_MS = 400
  #update = new AbortController()
  #timer

  connectedCallback() {
    this.form = this.querySelector("form")
    this.fields = this.form.elements
    this.form.addEventListener("input", event => this.#handleInput(event.target))
    this.form.addEventListener("submit", event => event.preventDefault())
    this.fields.start.addEventListener("click", () => this.#start())
  }

  disconnectedCallback() {
    this.#cancelUpdate()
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

  async #handleInput(control) {
    const {upload, training_file, model, recipe, start} = this.fields
    if (control === model) recipe.value = model.selectedOptions[0].dataset.recipe
    if (control === upload || control === training_file) {
      this.#cancelUpdate()
      start.disabled = true
      for (const name of ["preview", "plan"]) this.#part(name).replaceChildren()
      await this.#changeFile(control === upload ? upload.files[0] : null)
    }
    const signal = this.#cancelUpdate()
    this.#part("start").replaceChildren()
    if (!training_file.value || training_file.disabled) return
    for (const name of ["preview", "plan"]) this.#part(name).ariaBusy = true
    this.#timer = setTimeout(() => this.#showPreviewAndPlan(signal), NewRunForm.#DELAY_MS)
  }

  // Uploads a file, if there is one, and shows the first rows of the training file.
  async #changeFile(file) {
    const {upload, training_file, objective} = this.fields
    const rows = this.#part("rows")
    upload.disabled = training_file.disabled = true
    try {
      if (file) await this.#upload(file)
      rows.replaceChildren()
      if (training_file.value) await showFragment(rows, `views/new/rows?file=${training_file.value}`)
      objective.value = rows.querySelector("table")?.dataset.objective ?? objective.value
    } catch (error) {
      showError(rows, error)
    }
    upload.value = ""
    upload.disabled = training_file.disabled = false
  }

  async #upload(file) {
    const {training_file} = this.fields
    training_file.value = ""
    this.#showNote("rows", `Uploading ${file.name}…`)
    const body = new FormData()
    body.append("purpose", "fine-tune")
    body.append("file", file)
    const {id, filename} = await (await call("v1/files", {method: "POST", body})).json()
    training_file.add(new Option(filename, id, false, true), 1)
  }

  async #showPreviewAndPlan(signal) {
    const preview = this.#part("preview")
    const plan = this.#part("plan")
    const json = this.#buildRequest()
    if (!preview.querySelector(".yaml")) this.#showNote("preview", "Checking all rows…")
    await showFragment(preview, "views/new/preview", {json, signal})
    if (signal.aborted) return
    preview.ariaBusy = plan.ariaBusy = false
    const isValid = preview.querySelector(".yaml") !== null
    this.fields.start.disabled = !isValid
    if (!isValid) return this.#showNote("plan", "The preview has an error.")
    this.#showNote("plan", "Estimating steps, time and memory…")
    const memory = this.fields.gpu_memory_gib.value
    await showFragment(plan, memory ? `views/new/plan?gpu_memory_gib=${memory}` : "views/new/plan", {json, signal})
  }

  async #start() {
    this.#cancelUpdate()
    this.fields.start.disabled = true
    try {
      const job = await (await call("v1/fine_tuning/jobs", {json: this.#buildRequest()})).json()
      location.hash = `#/run?${new URLSearchParams({name: job.run})}`
    } catch (error) {
      showError(this.#part("start"), error)
      this.fields.start.disabled = false
    }
  }

  // Returns the body of `POST /v1/fine_tuning/jobs`. Empty controls are undefined, so JSON omits them.
  #buildRequest() {
    const read = (...names) => Object.fromEntries(names.map(name => {
      const {value, type} = this.fields[name]
      if (value === "") return [name, undefined]
      return [name, type === "number" ? Number(value) : value]
    }))
    const type = this.fields.objective.value
    return {
      ...read("training_file", "model", "recipe", "system", "suffix", "seed"),
      ...read("learning_rate", "eval_ratio", "max_seq_len", "max_steps", "num_workers"),
      method: {type, [type]: {hyperparameters: read("n_epochs", "batch_size")}},
      columns: this.#readColumns(),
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
