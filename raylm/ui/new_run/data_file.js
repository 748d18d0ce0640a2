// The form's training or validation file: its upload, its questions and the role of each column.
// The menus only display `choices`. It fires "choose" whenever those change.

class DataFile extends HTMLElement {
  // The upload's ID as `file`, the fields of a FileLayout that the user has chosen, and the column `names` that its roles are for.
  choices
  #defaultLayout = {}
  #isBusy = false

  // Takes the saved choices, or else those that the page came with.
  prepare(choices) {
    this.choices = choices ?? JSON.parse(this.dataset.choices)
    this.picker = this.querySelector("[type=file]")
    this.menu = this.querySelector(".upload-menu select")
    this.deleteButton = this.querySelector(".upload-menu button")
    this.status = this.querySelector("[data-part=status]")
    this.rows = this.querySelector("[data-part=rows]")
    // Otherwise, choosing the same file again after editing it would do nothing.
    this.picker.onclick = () => (this.picker.value = "")
    this.picker.onchange = () => this.picker.files[0] && this.#work(() => this.#upload(this.picker.files[0]))
    this.menu.onchange = () => this.#select()
    this.deleteButton.onclick = () => this.#delete()
    this.rows.onchange = event => this.#choose(event.target)
  }

  load() {
    this.#work(async () => {
      await this.#listUploads()
      const {file} = this.choices
      if (file && ![...this.menu.options].some(option => option.value === file)) {
        throw new Error("The file that was chosen here has been deleted. Upload it again, or choose another.")
      }
      await this.#show(this.choices)
    })
  }

  // What the user still has to do before the file can be checked, or "".
  get missingStep() {
    if (this.#isBusy) return "Reading the file…"
    if (this.choices.file && (!this.menu.value || !this.rows.childElementCount || this.rows.querySelector(".error"))) {
      return "Fix the error under Data first."
    }
    if (this.rows.querySelector(":invalid")) return "Under Data, choose how to read the file."
    const menus = this.#listRoleMenus()
    return menus.length && menus.every(menu => !menu.value) ? "Under Data, choose the role of each column." : ""
  }

  get objective() {
    const {chosen, rejected} = this.#resolveRoles().columns
    return chosen && rejected ? "dpo" : this.rows.querySelector("[data-objective]")?.dataset.objective
  }

  // The FileLayout that the menus show.
  get layout() {
    const answers = [...this.rows.querySelectorAll("[data-choice]")].map(menu => [menu.dataset.choice, menu.value || undefined])
    return {...Object.fromEntries(answers), ...this.#resolveRoles()}
  }

  // Uses another file's roles where they fit, until the user chooses this one's.
  follow(layout) {
    this.#defaultLayout = layout
    this.#showRoles()
  }

  #listRoleMenus() {
    return [...this.rows.querySelectorAll("[data-column]")]
  }

  #listNames() {
    return this.#listRoleMenus().map(menu => menu.dataset.column).sort()
  }

  // Another file starts without answers. The roles only apply if it has the same columns, as a corrected version does.
  #startOver(file) {
    const {columns, ignored_columns, names} = this.choices
    return {file, columns, ignored_columns, names}
  }

  // Returns the first roles that name any of this file's columns, without the other names, or else the detected roles.
  #resolveRoles() {
    const menus = this.#listRoleMenus()
    const isPresent = name => menus.some(menu => menu.dataset.column === name)
    const hasSameColumns = JSON.stringify(this.choices.names) === JSON.stringify(this.#listNames())
    for (const {columns = {}, ignored_columns = []} of [hasSameColumns ? this.choices : {}, this.#defaultLayout]) {
      const used = Object.values(columns).flat()
      const isOnlyEmpty = !used.length && Object.keys(columns).length  // the API's {images: []}
      if (!(used.length ? used : ignored_columns).some(isPresent) && !isOnlyEmpty) continue
      const roles = Object.entries(columns).flatMap(([role, names]) => {
        const present = [names].flat().filter(isPresent)
        return present.length || !names.length ? [[role, this.#spell(present)]] : []
      })
      return {columns: Object.fromEntries(roles), ignored_columns: ignored_columns.filter(isPresent)}
    }
    return this.#buildRoles(menu => menu.dataset.detected)
  }

  // Returns the `columns` and `ignored_columns` for a role per menu.
  #buildRoles(getRole) {
    const listNames = menus => menus.map(menu => menu.dataset.column)
    const {"": ignored = [], automatic, ...roles} = Object.groupBy(this.#listRoleMenus(), getRole)
    const columns = Object.entries(roles).map(([role, menus]) => [role, this.#spell(listNames(menus))])
    return {columns: Object.fromEntries(columns), ignored_columns: listNames(ignored)}
  }

  // A single column is only written as a list if it has gaps, or values that aren't text.
  #spell(names) {
    const isListed = this.#listRoleMenus().some(({dataset}) => dataset.column === names[0] && "listed" in dataset)
    return names.length === 1 && !isListed ? names[0] : names
  }

  #showRoles() {
    const {columns, ignored_columns} = this.#resolveRoles()
    for (const menu of this.#listRoleMenus()) {
      const name = menu.dataset.column
      const role = Object.keys(columns).find(role => [columns[role]].flat().includes(name))
      menu.value = role ?? (ignored_columns.includes(name) ? "" : "automatic")
    }
  }

  // Unlike a new upload, an earlier one stays chosen if it can't be read, so that it can be deleted.
  #select() {
    this.choices = this.#startOver(this.menu.value)
    this.rows.replaceChildren()
    this.#work(() => this.#show(this.choices))
  }

  #choose(menu) {
    const {choice, column} = menu.dataset
    if (choice === "format" && menu.value === "table") return this.#work(() => this.#copyAsTable())
    if (choice) return this.#work(() => this.#show({...this.choices, [choice]: menu.value}))
    // Only the two roles involved change, because the menus can't show the order in which a clone joins columns.
    const untouched = Object.entries(this.#resolveRoles().columns).filter(([role, names]) => role !== menu.value && ![names].flat().includes(column))
    const {columns, ignored_columns} = this.#buildRoles(other => other.value)
    Object.assign(this.choices, {columns: {...columns, ...Object.fromEntries(untouched)}, ignored_columns, names: this.#listNames()})
    this.#announce()
  }

  #announce() {
    this.dispatchEvent(new Event("choose", {bubbles: true}))
  }

  // Runs a task that talks to the server, and shows the note that it may return. The controls wait for it.
  async #work(task) {
    const controls = [this.picker, this.menu, this.deleteButton]
    const hadFocus = this.contains(document.activeElement) && document.activeElement
    this.#isBusy = this.rows.inert = true
    for (const control of controls) control.disabled = true
    this.#announce()
    try {
      const note = await task()
      this.status.replaceChildren(note ? create("p", {className: "muted"}, note) : "")
    } catch (error) {
      showError(this.status, error)
    }
    this.picker.value = ""  // the menu names the file
    this.menu.value = this.choices.file
    this.deleteButton.hidden = !this.menu.value
    this.#isBusy = this.rows.inert = false
    for (const control of controls) control.disabled = false
    if (hadFocus && document.activeElement === document.body) {
      (this.rows.querySelector(`[data-choice="${hadFocus.dataset.choice}"]`) ?? hadFocus).focus()
    }
    this.#announce()
  }

  // Shows the first rows with these choices, which are only kept if that works.
  async #show(choices) {
    const {file, format} = choices
    const query = new URLSearchParams(Object.entries(choices).filter(([, value]) => typeof value === "string"))
    this.rows.replaceChildren(file ? await fetchFragment(`views/new/rows?${query}`) : "")
    this.choices = choices
    if (this.#listNames().length) choices.names ??= this.#listNames()  // a clone's roles are for its own file
    const formatMenu = this.rows.querySelector("[data-choice=format]")
    if (formatMenu && format) formatMenu.value = format
    this.#showRoles()
  }

  // Updates the menus of both files.
  async #listUploads() {
    const options = await fetchFragment("views/new/uploads")
    for (const menu of this.closest("form").querySelectorAll(".upload-menu select")) {
      menu.replaceChildren(menu.options[0], options.cloneNode(true))
      menu.value = menu.closest("data-file").choices.file
    }
  }

  async #upload(file) {
    this.status.replaceChildren(create("p", {className: "muted"}, `Uploading ${file.name}…`))
    const body = new FormData()
    body.append("purpose", "fine-tune")
    body.append("file", file)
    const {id} = await (await call("v1/files", {method: "POST", body})).json()
    try {
      await this.#show(this.#startOver(id))
    } catch (error) {
      if (error.status === 400) await call(`v1/files/${id}`, {method: "DELETE"})  // no choice could make it usable
      throw error
    } finally {
      await this.#listUploads()
    }
  }

  // Excel's "Text (Tab delimited)" ends with .txt, but a file's name decides how it's read.
  async #copyAsTable() {
    const name = this.menu.selectedOptions[0].dataset.name.replace(/\.\w+$/, ".tsv")
    this.rows.querySelector("[data-choice=format]").value = this.choices.format ?? ""  // in case it's refused
    const content = await (await call(`v1/files/${this.choices.file}/content`)).blob()
    await this.#upload(new File([content], name))
  }

  #delete() {
    if (!confirm(`Delete ${this.menu.selectedOptions[0].text} from the server?`)) return
    this.#work(async () => {
      const {runs} = await (await call(`v1/files/${this.choices.file}`, {method: "DELETE"})).json()
      await this.#show(this.#startOver(""))
      await this.#listUploads()
      if (runs.length) return `The file is deleted, but these runs keep its rows: ${runs.join(", ")}.`
    })
  }
}

customElements.define("data-file", DataFile)
