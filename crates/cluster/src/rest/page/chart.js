// A line chart with axes, a legend and markers for events, drawn by uPlot. Charts of one group share their
// cursor.
//
// It is a custom element, so that `patch` can give it new data without redrawing it from scratch.

import { el } from "./dom.js";
import uPlot from "./uplot.js";

/** The lengths of these lists have no common factor, so each combination occurs. */
const COLOURS = ["--accent", "--second", "--good", "--warn", "--teal", "--bad", "--violet", "--dim"];
const DASHES = [
  { border: "solid", dash: [] },
  { border: "dashed", dash: [6, 4] },
  { border: "dotted", dash: [2, 4] },
];
const FONT = "11px Inter, system-ui, sans-serif";
const CHARACTER_PX = 6.5;
/** The allowed distances between the ticks of a metric's time axis. */
const TIME_STEPS_MS = [5, 10, 15, 30, 60, 120, 180, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200].map((seconds) => seconds * 1000);

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
/** The name of the CSS variable. */
export const colourOfSeries = (at) => COLOURS[at % COLOURS.length];
const dashOfSeries = (at) => DASHES[at % DASHES.length];
const lastIndex = (values) => values.findLastIndex((value) => value !== null);

class LineChart extends HTMLElement {
  connectedCallback() {
    const { title, help, height } = this.model;
    this.legend = el("span", { class: "legend" });
    this.area = el("div", { class: "canvas", style: `height:${height}px` });
    this.readout = el("output", {});
    const keydown = (event) => this.step(event);
    const blur = () => this.plot?.setCursor({ left: -1, top: -1 }, true, true);
    const caption = el("figcaption", { title: help }, el("b", {}, title), this.legend);
    this.replaceChildren(el("figure", { class: "chart", tabindex: 0, "aria-label": title, keydown, blur }, caption, this.area, this.readout));
    this.describe(null);
    this.resizes = new ResizeObserver(() => this.draw());
    this.resizes.observe(this.area);
    this.theme = matchMedia("(prefers-color-scheme: dark)");
    this.theme.onchange = () => this.plot?.redraw(true, true);
  }

  disconnectedCallback() {
    this.resizes.disconnect();
    this.theme.onchange = null;
    this.plot?.destroy();
    this.plot = null;
  }

  /** Takes over the data of a newer chart with the same key. */
  adopt({ model }) {
    this.model = model;
    this.plot?.setData(this.data());
    this.describe(this.plot?.cursor.idx ?? null);
  }

  data() {
    return [this.model.xs, ...this.model.lines.map(([, values]) => values)];
  }

  draw() {
    const size = { width: this.area.clientWidth, height: this.model.height };
    if (size.width === 0) return;
    if (this.plot) this.plot.setSize(size);
    else this.plot = new uPlot({ ...size, ...this.options() }, this.data(), this.area);
  }

  options() {
    const { lines, unit, group, top, xSteps, xSpace, isTime, isMirrored, isFilled } = this.model;
    const axis = { font: FONT, stroke: () => colour("--dim"), grid: { stroke: () => colour("--line"), width: 1 }, ticks: { show: false } };
    const widthOf = (labels) => 12 + CHARACTER_PX * Math.max(1, ...(labels ?? []).map((label) => label.length));
    return {
      ms: 1,
      padding: [10, isTime ? 24 : 40, 0, isTime ? 0 : 16],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: group ? { key: group } : undefined },
      scales: {
        x: { time: isTime, dir: isMirrored ? -1 : 1 },
        y: { range: (_, min, max) => [Math.min(0, min), Math.max(top, max * 1.05, 0) || (min < 0 ? 0 : 1)] },
      },
      axes: [
        {
          ...axis,
          space: xSpace,
          size: 24,
          values: (_, ticks, __, ___, step) => ticks.map((x) => this.model.xTick(x, step)),
          ...(xSteps && { incrs: xSteps }),
        },
        {
          ...axis,
          space: 24,
          values: (_, ticks) => ticks.map(unit.tick),
          size: (_, labels) => widthOf(labels),
          ...(unit.steps && { incrs: unit.steps }),
        },
      ],
      series: [
        {},
        ...lines.map((_, at) => ({
          stroke: () => colour(colourOfSeries(at)),
          fill: at === 0 && isFilled ? () => colour("--area") : undefined,
          dash: dashOfSeries(at).dash,
          width: 1.6,
          points: { size: 3 },
        })),
      ],
      hooks: { drawAxes: [(plot) => this.drawMarks(plot)], setCursor: [(plot) => this.describe(plot.cursor.idx ?? null)] },
    };
  }

  drawMarks({ ctx, bbox, valToPos }) {
    ctx.save();
    for (const { x, isBad } of this.model.marks) {
      ctx.fillStyle = colour(isBad ? "--bad" : "--dim");
      ctx.globalAlpha = 0.5;
      ctx.fillRect(Math.min(valToPos(x, "x", true), bbox.left + bbox.width), bbox.top, uPlot.pxRatio, bbox.height);
    }
    ctx.restore();
  }

  /** Shows the values at the cursor, whose index is null if there is none. */
  describe(index) {
    const { xs, lines, unit, marks, xLabel, showsLatest } = this.model;
    const text = ([, values, texts], at) => texts?.[at] ?? (values[at] === null || values[at] === undefined ? "–" : unit.value(values[at]));
    const shown = (line) => (index !== null ? text(line, index) : showsLatest && text(line, lastIndex(line[1])));
    const styleOf = (at) => `--stroke:${dashOfSeries(at).border} var(${colourOfSeries(at)})`;
    this.legend.replaceChildren(...lines.map((line, at) => el("span", { style: styleOf(at) }, line[0], " ", el("b", {}, shown(line)))));
    if (index === null || index >= xs.length) {
      this.readout.textContent = "";
      return;
    }
    const reach = Math.max(xs[1] - xs[0] || 0, (xs.at(-1) - xs[0]) / 100);
    const events = marks.filter(({ x }) => Math.abs(x - xs[index]) <= reach).map(({ name }) => name);
    const values = lines.map((line) => `${text(line, index)} ${line[0]}`);
    this.readout.replaceChildren(
      xLabel(xs[index], index),
      el("span", { class: "hidden" }, ": " + values.join(", ")),
      ...events.slice(0, 4).map((name) => " · " + name),
    );
  }

  /** Moves the cursor with the arrow keys. */
  step(event) {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!direction || !this.plot) return;
    event.preventDefault();
    const { xs, isMirrored } = this.model;
    const index = Math.min(xs.length - 1, Math.max(0, (this.plot.cursor.idx ?? xs.length) + (isMirrored ? -direction : direction)));
    this.plot.setCursor({ left: this.plot.valToPos(xs[index], "x"), top: 0 }, true, true);
  }
}
customElements.define("line-chart", LineChart);

/**
 * `xs` are ascending, and `lines` are `[name, values, texts]`. A null value is a gap, and the line bridges an
 * undefined one. The optional `texts` are the exact values. `unit` is one of `units.js`.
 *
 * `xLabel` formats the position of the cursor, and `xTick` a tick. `xSteps` are the allowed distances between
 * ticks, and `xSpace` is their minimum in pixels. `marks` are events, as `{ x, name, isBad }`. The y-axis
 * reaches at least `top`. A chart is rebuilt when its title, `variant` or names change.
 */
export const chart = (model) => {
  const element = el("line-chart", { "data-key": [model.title, model.variant, ...model.lines.map(([name]) => name)].join(" ") });
  element.model = { marks: [], top: 0, height: 124, isTime: true, isFilled: true, xSteps: TIME_STEPS_MS, xSpace: 64, showsLatest: false, ...model };
  return element;
};
