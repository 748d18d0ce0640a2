// <raylm-curves>: charts of metrics over steps, with hover, smoothing, and a zoom that all of them share.
//
// data-panels: the charts as JSON (reports/curves.py).
// data-src: instead, their URL. It is requested again after a zoom, and after a "refresh" event.
// A click on a point sends the event "pickstep" with its run and step.

const NUM_COLORS = 10  // --color-N in style.css
const LINE_STYLES = [{dash: "solid", symbol: "circle"}, {dash: "dash", symbol: "square"}, {dash: "dot", symbol: "diamond"}]
const FEW_POINTS = 40  // up to this number, points are marked and not smoothed by default
const DEFAULT_SMOOTHING = 0.6
const PLOTLY_CONFIG = {displayModeBar: false, showTips: false, doubleClick: "autosize"}

let plotlyLoaded
function loadPlotly() {
  plotlyLoaded ??= window.Plotly ? Promise.resolve() : new Promise((onload, reject) => {
    const onerror = () => {
      plotlyLoaded = undefined
      reject(new Error("The chart library could not be loaded."))
    }
    document.head.append(create("script", {src: "plotly.min.js", onload, onerror}))
  })
  return plotlyLoaded
}

// Returns the color of a CSS variable, as Plotly needs it.
function resolveColor(variable) {
  const probe = document.body.appendChild(create("span", {style: `color: var(${variable})`}))
  const {color} = getComputedStyle(probe)
  probe.remove()
  return color
}

const resizeCharts = charts => charts.forEach(({target}) => target.offsetWidth && Plotly.Plots.resize(target))

// Plotly reads a few HTML tags in names, links among them.
const escapeForPlotly = text => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;")

// Returns the exponential moving average with bias correction, as in TensorBoard.
function smooth(values, weight) {
  let sum = 0
  let total = 0
  return values.map(value => {
    if (value === null) return null
    sum = weight * sum + value
    total = weight * total + 1
    return sum / total
  })
}

class Curves extends HTMLElement {
  #panels = []
  #sentJson = ""
  #range = null
  #hasChosenSmoothing = false
  #charts = new Map()
  #request = null
  #connection = null
  #resizing = new ResizeObserver(resizeCharts)

  connectedCallback() {
    this.#connection = new AbortController()
    const {signal} = this.#connection
    this.addEventListener("input", ({target}) => {
      this.#hasChosenSmoothing ||= target.name === "smoothing"
      this.#draw()
    }, {signal})
    this.querySelector("[name=reset]").addEventListener("click", () => this.#zoom(null), {signal})
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#draw(), {signal})
    document.addEventListener("refresh", () => this.#request || this.#load(), {signal})
    this.firstDraw = this.#load()
  }

  disconnectedCallback() {
    this.#connection.abort()
    this.#request?.abort()
    this.#removeCharts()
  }

  async #load() {
    this.#request?.abort()
    const request = this.#request = new AbortController()
    const status = this.querySelector("[role=status]")
    try {
      const [json] = await Promise.all([this.dataset.panels ?? this.#fetch(request.signal), loadPlotly()])
      if (request.signal.aborted) return
      status.replaceChildren(json === "[]" ? "No steps logged yet." : "")
      if (json === this.#sentJson) return
      this.#sentJson = json
      this.#panels = JSON.parse(json)
      await this.#draw()
    } catch (error) {
      if (!request.signal.aborted) showError(status, error)
    } finally {
      if (this.#request === request) this.#request = null
    }
  }

  async #fetch(signal) {
    const range = this.#range ? `&first=${Math.floor(this.#range[0])}&last=${Math.ceil(this.#range[1])}` : ""
    return (await call(this.dataset.src + range, {signal})).text()
  }

  #zoom(range) {
    this.#range = range
    this.querySelector("[name=reset]").disabled = !range
    this.#draw()
    this.#load()
  }

  async #draw() {
    const lines = this.#panels.flatMap(panel => panel.curves.map(curve => curve.line))
    const slider = this.querySelector("[name=smoothing]")
    if (!this.#hasChosenSmoothing && lines.some(line => line.steps.length > FEW_POINTS)) slider.value = DEFAULT_SMOOTHING
    const weight = slider.valueAsNumber
    const isLogarithmic = this.querySelector("[name=log]").checked
    this.querySelector("output").value = weight.toFixed(2)
    const titles = this.#panels.map(panel => panel.title)
    if (titles.join() !== [...this.#charts.keys()].join()) this.#createCharts(titles)
    const lastStep = Math.max(1, ...lines.map(line => line.steps.at(-1)))
    for (const panel of this.#panels) {
      const chart = this.#charts.get(panel.title)
      if (!chart?.isConnected) return
      const isNew = !chart.on
      const traces = panel.curves.flatMap(curve => buildTraces(curve, panel.is_noisy ? weight : 0))
      const layout = buildCurveLayout(panel, this.#range ?? [-0.01 * lastStep, 1.01 * lastStep], isLogarithmic)
      await Plotly.react(chart, traces, layout, PLOTLY_CONFIG)
      if (isNew) this.#listen(chart)
      await new Promise(resolve => setTimeout(resolve))  // the first chart appears before the others are drawn
    }
  }

  #removeCharts() {
    this.#resizing.disconnect()
    for (const chart of this.#charts.values()) Plotly.purge(chart)
  }

  #createCharts(titles) {
    this.#removeCharts()
    this.#charts = new Map(titles.map(title => [title, create("div", {className: "chart"})]))
    const cards = [...this.#charts].map(([title, chart]) =>
      create("figure", {className: "card"}, create("figcaption", {}, title), chart))
    this.querySelector(".charts").replaceChildren(...cards)
  }

  #listen(chart) {
    this.#resizing.observe(chart)
    chart.on("plotly_relayout", change => {
      if (change["xaxis.autorange"]) this.#zoom(null)
      else if ("xaxis.range[0]" in change) this.#zoom([change["xaxis.range[0]"], change["xaxis.range[1]"]])
    })
    chart.on("plotly_click", ({points: [point]}) => {
      this.dispatchEvent(new CustomEvent("pickstep", {bubbles: true, detail: {run: point.data.meta, step: point.x}}))
    })
  }
}

// Returns the line of a curve, its smoothed line, and marks where it is not finite.
function buildTraces({name, run, color: colorNumber, is_evaluation, line: {steps, values, means}}, weight) {
  const color = resolveColor(`--color-${colorNumber % NUM_COLORS}`)
  const isSmoothed = weight > 0 && !is_evaluation && steps.length > 1
  const shared = {x: steps, name: escapeForPlotly(name), meta: run, legendgroup: name, mode: "lines"}
  const traces = [{
    ...shared,
    y: values,
    mode: steps.length <= FEW_POINTS ? "lines+markers" : "lines",
    line: {color, width: 1.5, dash: is_evaluation ? "dot" : "solid"},
    marker: {size: is_evaluation ? 7 : 4},
    opacity: isSmoothed ? 0.4 : 1,
    showlegend: !isSmoothed,
    hovertemplate: "%{fullData.name}<br>step %{x:,}: <b>%{y:.4~g}</b><extra></extra>",
  }]
  if (isSmoothed) {
    traces.push({...shared, y: smooth(means.length ? means : values, weight), line: {color, width: 2}, hoverinfo: "skip"})
  }
  const gaps = steps.filter((_, index) => values[index] === null)
  if (gaps.length) {
    traces.push({
      ...shared,
      x: gaps,
      y: gaps.map(() => Math.max(0, ...values)),
      mode: "markers",
      marker: {color: resolveColor("--bad"), symbol: "x", size: 9},
      showlegend: false,
      hovertemplate: "%{fullData.name}<br>step %{x:,}: <b>not finite</b><extra></extra>",
    })
  }
  return traces
}

// Returns the layout that all charts share.
function buildLayout() {
  const [text, muted, grid, card] = ["--text", "--muted", "--line", "--card"].map(resolveColor)
  const axis = {gridcolor: grid, linecolor: grid, zeroline: false, automargin: true}
  return {
    margin: {l: 8, r: 12, t: 8, b: 8},
    font: {family: "system-ui, sans-serif", size: 11, color: muted},
    paper_bgcolor: card,
    plot_bgcolor: card,
    xaxis: {...axis, showgrid: false, showline: true},
    yaxis: {...axis, tickformat: ",.4~g", ticksuffix: " ", minorloglabels: "complete"},
    // The nearest point in both directions, so that the tip of a spike can be hit among thousands of steps.
    hovermode: "closest",
    hoverdistance: 80,
    hoverlabel: {bgcolor: card, bordercolor: muted, font: {color: text}},
    dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom",  // a finger scrolls the page
  }
}

function buildCurveLayout(panel, range, isLogarithmic) {
  const layout = buildLayout()
  const hasFewSteps = range[1] - range[0] < 8
  const hasOneRun = new Set(panel.curves.map(curve => curve.run)).size === 1
  return {
    ...layout,
    xaxis: {
      ...layout.xaxis,
      title: {text: "step", standoff: 2, font: {size: 11}},
      range: [...range],
      dtick: hasFewSteps ? 1 : undefined,
    },
    yaxis: {...layout.yaxis, type: isLogarithmic ? "log" : "linear", fixedrange: true},
    showlegend: hasOneRun && panel.curves.length > 1,
    legend: {orientation: "h", x: 1, xanchor: "right", y: 1, yanchor: "bottom", uirevision: "always"},
  }
}

customElements.define("raylm-curves", Curves)

// <raylm-settings data-charts>: a sweep's metric against each of its settings (tuning/report.py). Points come best first.
class SettingCharts extends HTMLElement {
  #resizing = new ResizeObserver(resizeCharts)
  #colorScheme = matchMedia("(prefers-color-scheme: dark)")

  async connectedCallback() {
    await loadPlotly()
    this.#colorScheme.onchange = () => this.#draw()
    if (this.isConnected) this.#draw()
  }

  disconnectedCallback() {
    this.#colorScheme.onchange = null
    this.#clear()
  }

  #clear() {
    this.#resizing.disconnect()
    for (const chart of this.querySelectorAll(".chart")) Plotly.purge(chart)
    this.replaceChildren()
  }

  #draw() {
    this.#clear()
    const {metric, mode, charts} = JSON.parse(this.dataset.charts)
    for (const {key, axis, has_lines, series} of charts.filter(({series}) => series.length)) {
      const points = series.flatMap(([, points]) => points)
      const [best, worst] = findTypicalRange(series, mode)
      const hasOutliers = points.some(({y}) => y !== null && (y - worst) * (worst - best) > 0)
      const margin = 0.06 * (worst - best)
      const isWide = (axis === "category" ? new Set(points.map(({x}) => x)).size : series.length) > NUM_COLORS
      const chart = create("div", {className: series.length > NUM_COLORS ? "chart large" : "chart"})
      const hint = create("span", {className: "muted"}, hasOutliers ? " Double-click to include the outliers." : "")
      const caption = create("figcaption", {}, `${metric} by ${key}`, hint)
      this.append(create("figure", {className: isWide ? "card wide" : "card"}, caption, chart))
      const layout = buildLayout()
      Object.assign(layout.xaxis, {type: axis, exponentformat: "e", minorloglabels: "complete"})
      if (hasOutliers) layout.yaxis.range = [best - margin, worst + margin].sort((a, b) => a - b)
      layout.showlegend = series.length > 1
      layout.legend = {tracegroupgap: 0}
      const traces = series.flatMap(([name, points], index) => buildSettingTraces(name, points, index, has_lines, worst))
      Plotly.newPlot(chart, traces, layout, PLOTLY_CONFIG)
      chart.on("plotly_hover", ({points: [{data}]}) => {
        Plotly.restyle(chart, {opacity: traces.map(trace => trace.legendgroup === data.legendgroup ? 1 : 0.15)})
      })
      chart.on("plotly_unhover", () => Plotly.restyle(chart, {opacity: 1}))
      this.#resizing.observe(chart)
    }
  }
}

// Returns the best value, and the worst one that isn't an outlier by Tukey's rule, which would flatten the other lines.
function findTypicalRange(series, mode) {
  const sign = mode === "min" ? 1 : -1
  const costs = series.flatMap(([, points]) => points.flatMap(({seeds}) => seeds)).map(y => sign * y).sort((a, b) => a - b)
  const [lower, upper] = [0.25, 0.75].map(fraction => costs[Math.round(fraction * (costs.length - 1))])
  const typical = costs.filter(cost => cost <= upper + 1.5 * (upper - lower) || upper === lower)
  return [sign * (typical[0] ?? 0), sign * (typical.at(-1) ?? 0)]
}

// Returns a line through the best point at each position, all points with their seeds' range, and marks for failures.
function buildSettingTraces(name, points, index, hasLine, failedY) {
  const color = resolveColor(`--color-${index % NUM_COLORS}`)
  const {dash, symbol} = LINE_STYLES[Math.floor(index / NUM_COLORS) % LINE_STYLES.length]
  const trace = (points, options) => ({
    x: points.map(({x}) => typeof x === "string" ? escapeForPlotly(x) : x),
    y: points.map(({y}) => y ?? failedY),
    text: points.map(({settings}) => Object.entries(settings).map(pair => escapeForPlotly(pair.join("="))).join("<br>")),
    name: escapeForPlotly(name),
    legendgroup: name,
    showlegend: false,
    mode: "markers",
    marker: {color, symbol, size: 7},
    ...options,
  })
  const scored = points.filter(({y}) => y !== null)
  const line = scored.filter(point => point === scored.find(({x}) => x === point.x)).sort((a, b) => a.x - b.x)
  const distances = pick => scored.map(({y, seeds}) => Math.abs(pick(...seeds) - y))
  return [
    trace(hasLine ? line : [], {mode: "lines+markers", line: {color, dash, width: 1.5}, showlegend: true, hoverinfo: "skip"}),
    trace(scored, {
      error_y: {array: distances(Math.max), arrayminus: distances(Math.min), color, thickness: 1, width: 3},
      hovertemplate: "%{text}<br><b>%{y:.5~g}</b><extra></extra>",
    }),
    trace(points.filter(({y}) => y === null), {
      marker: {color, symbol: "x", size: 9},
      showlegend: !scored.length,
      hovertemplate: "%{text}<br><b>failed</b><extra></extra>",
    }),
  ]
}

customElements.define("raylm-settings", SettingCharts)
