// The behavior of the views of runs: selecting runs, loading details, and the rows of a step.

// <raylm-selection>: a table of runs with a filter, checkboxes and the button "Compare". The table is replaced while
// runs train, and Back from a comparison makes a new one, so the selection is kept in the page's history entry.
class RunSelection extends HTMLElement {
  #selected = new Set(history.state?.selected)

  connectedCallback() {
    this.addEventListener("input", ({target}) => {
      if (target.type === "checkbox") this.#selected[target.checked ? "add" : "delete"](target.value)
      history.replaceState({...history.state, selected: [...this.#selected]}, "")
      this.#apply()
    })
    this.querySelector("[name=compare]").addEventListener("click", () => {
      location.hash = `#/compare?${new URLSearchParams([...this.#selected].map(name => ["run", name]))}`
    })
    new MutationObserver(() => this.#apply()).observe(this, {childList: true})
    this.#apply()
  }

  #apply() {
    const filter = this.querySelector("[type=search]").value.toLowerCase()
    for (const row of this.querySelectorAll("tr:has(td)")) row.hidden = !row.textContent.toLowerCase().includes(filter)
    for (const checkbox of this.querySelectorAll("[type=checkbox]")) {
      checkbox.checked = this.#selected.has(checkbox.value)
      checkbox.disabled = !checkbox.checked && this.#selected.size >= this.dataset.max
      checkbox.title = checkbox.disabled ? `You can compare up to ${this.dataset.max} runs` : ""
    }
    this.querySelector("[name=compare]").disabled = this.#selected.size < 2
  }
}
customElements.define("raylm-selection", RunSelection)

// <raylm-later data-src>: a part of a view that is loaded after the charts, or when its `load` button is clicked.
class LaterFragment extends HTMLElement {
  #error = create("div")

  connectedCallback() {
    const button = this.querySelector("[name=load]")
    if (button) {
      button.onclick = async () => {
        button.disabled = true
        await this.#load()
        button.disabled = false
      }
    } else if (this.dataset.src) this.#load()
  }

  async #load() {
    await null  // the charts of the same view are connected first
    await document.querySelector("raylm-curves")?.firstDraw
    try {
      if (this.isConnected) this.replaceChildren(await fetchFragment(this.dataset.src))
    } catch (error) {
      showError(this.appendChild(this.#error), error)  // keeps what's already shown
    }
  }
}
customElements.define("raylm-later", LaterFragment)

const stepDrawer = document.getElementById("step")
let stepRequest = new AbortController()

function showStep(run, step) {
  stepRequest.abort()
  stepRequest = new AbortController()
  stepDrawer.querySelector("h2").textContent = `Step ${step.toLocaleString("en")} of ${run}`
  const rows = stepDrawer.querySelector("[aria-live]")
  rows.replaceChildren(create("p", {className: "muted"}, "Reading the rows…"))
  stepDrawer.show()
  showFragment(rows, `views/step?${new URLSearchParams({name: run, step})}`, {signal: stepRequest.signal})
}

document.addEventListener("pickstep", ({detail}) => showStep(detail.run, detail.step))
document.addEventListener("click", ({target}) => {
  if (target.matches("button[data-step]")) showStep(target.dataset.run, Number(target.dataset.step))
})
document.addEventListener("keydown", ({key}) => key === "Escape" && stepDrawer.close())
stepDrawer.querySelector("button").addEventListener("click", () => stepDrawer.close())
addEventListener("hashchange", () => stepDrawer.close())
