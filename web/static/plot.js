// Charts with a crosshair over all lines, zoom and keyboard access, drawn by uPlot in place of the SVG that the page
// brings. Without this file, and in print, the SVG stays.

const inks = { a: "--accent", b: "--violet", c: "--warn", d: "--ok" };
const dashes = { a: [], b: [8, 4], c: [2, 4], d: [10, 4, 2, 4] }; // so that lines differ without colour
const drawn = new Map();
// Live updates replace the charts. By the names of its lines: where a chart was zoomed to, and where the keyboard was.
const zooms = new Map();
let keyboard = null;

function number(value) {
  if (value == null) return "–";
  const size = Math.abs(value);
  return size >= 0.01 && size < 10 ? value.toFixed(3) : String(Number(value.toPrecision(4)));
}

// The measured point of a line that is nearest to the cursor: the lines of several runs have points at different x.
function nearest(chart, line, index) {
  const values = chart.data[line];
  if (index > values.findLastIndex((y) => y != null)) return index; // this run had ended
  for (let away = 0; away < values.length; away++) {
    if (values[index - away] != null) return index - away;
    if (values[index + away] != null) return index + away;
  }
  return index;
}

function draw(box) {
  const told = JSON.parse(box.dataset.plot);
  const style = getComputedStyle(box);
  const colour = (name) => style.getPropertyValue(name).trim();
  const axis = { size: 30, stroke: colour("--ink-3"), font: "11px sans-serif", grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
  const isAlone = told.lines.length === 1;
  const tables = told.lines.map((line) => [line.points.map(([x]) => x), line.points.map(([, y]) => y)]);
  const whole = told.lines.every((line) => line.points.every(([x]) => Number.isInteger(x)));
  const spoken = document.createElement("output");
  spoken.className = "sr";
  const key = told.lines.map((line) => line.name).join();
  const live = box.closest("[data-part]");
  // For a single point, uPlot proposes a range that has nothing to do with the run: 0 to 100 for version 0.
  const xRange = ({ data: [xs] }, low, high) => {
    if (xs.length === 1) return [Math.max(0, xs[0] - 1), xs[0] + 1];
    return low === high ? [low - 1, high + 1] : [low, high];
  };
  const options = {
    width: box.clientWidth,
    height: told.height,
    scales: { x: { time: false, range: xRange }, y: { distr: told.log ? 3 : 1 } },
    axes: [{ ...axis, size: 24, grid: { show: false }, ...(whole && { incrs: [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10000] }) }, { ...axis, size: 44, values: (_, ticks) => ticks.map((t) => (t == null ? "" : String(Number(t.toPrecision(3))))) }],
    cursor: { dataIdx: (chart, line, index) => (line ? nearest(chart, line, index) : index), y: false, sync: { key: "runs", setSeries: false } },
    legend: { live: true },
    series: [
      { label: told.x, value: (_, x) => (x == null ? "" : String(Number(x.toPrecision(6)))) },
      ...told.lines.map((line) => ({ label: line.name, stroke: colour(inks[line.ink]), fill: isAlone ? `${colour(inks[line.ink])}14` : null, dash: isAlone ? [] : dashes[line.ink].map((length) => length * devicePixelRatio), width: 2, spanGaps: true, points: { show: line.points.length < 3 }, value: (_, y, _line, index) => (index == null ? "" : number(y)) })),
    ],
    hooks: {
      setScale: [
        (chart, scale) => {
          if (!live || scale !== "x") return;
          const { min, max } = chart.scales.x;
          zooms.set(key, min > chart.data[0][0] || max < chart.data[0].at(-1) ? { min, max } : null);
        },
      ],
      draw: [
        (chart) => {
          told.lines.forEach((line, i) => {
            const { ctx } = chart;
            const visible = line.points.filter(([x]) => x >= chart.scales.x.min && x <= chart.scales.x.max);
            ctx.save();
            Object.assign(ctx, { fillStyle: colour("--ink"), font: `${18 * devicePixelRatio}px sans-serif`, textAlign: "center", textBaseline: "middle" });
            for (const [x, y] of visible) if (line.marks.includes(x)) ctx.fillText("×", chart.valToPos(x, "x", true), chart.valToPos(y, "y", true));
            ctx.restore();
            const best = visible.find(([x]) => x === line.best);
            if (!best) return;
            ctx.save();
            ctx.strokeStyle = colour(inks[line.ink]);
            ctx.setLineDash([]);
            ctx.lineWidth = 2 * devicePixelRatio;
            ctx.beginPath();
            ctx.arc(chart.valToPos(best[0], "x", true), chart.valToPos(best[1], "y", true), 6 * devicePixelRatio, 0, 2 * Math.PI);
            ctx.stroke();
            ctx.restore();
          });
        },
      ],
    },
  };
  box.classList.add("plotted");
  const data = tables.length > 1 ? uPlot.join(tables) : tables[0];
  const zoom = zooms.get(key);
  const chart = new uPlot(options, data, box);
  if (zoom) chart.setScale("x", zoom);
  chart.root.tabIndex = 0;
  chart.root.setAttribute("role", "group");
  chart.root.setAttribute("aria-label", told.label);
  chart.root.append(spoken);
  let at = data[0].length - 1;
  if (live && keyboard?.key === key && document.activeElement === document.body) {
    at = Math.min(at, keyboard.at);
    chart.root.focus({ preventScroll: true });
  }
  chart.root.addEventListener("focus", () => (keyboard = { key, at }));
  chart.root.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity }[event.key];
    if (!step) return;
    event.preventDefault();
    at = Math.min(Math.max(at + step, 0), data[0].length - 1);
    keyboard = { key, at };
    chart.setCursor({ left: chart.valToPos(data[0][at], "x"), top: 10 });
    const values = told.lines.map((line, i) => `${line.name} ${number(data[i + 1][nearest(chart, i + 1, at)])}`);
    spoken.textContent = `${told.x} ${data[0][at]}: ${values.join(", ")}`;
  });
  drawn.set(box, chart);
}

function drawAll() {
  for (const [box, chart] of drawn) {
    if (box.isConnected) continue;
    chart.destroy();
    drawn.delete(box);
  }
  for (const box of document.querySelectorAll("[data-plot]:not(.plotted)")) draw(box);
}

function again() {
  for (const [box, chart] of drawn) {
    chart.destroy();
    box.classList.remove("plotted");
  }
  drawn.clear();
  drawAll();
}

drawAll();
for (const elsewhere of ["pointerdown", "focusin"]) {
  addEventListener(elsewhere, ({ target }) => {
    if (!target.closest?.(".uplot")) keyboard = null;
  });
}
document.addEventListener("replaced", drawAll);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", again);
let width = innerWidth;
addEventListener("resize", () => {
  if (innerWidth !== width) again();
  width = innerWidth;
});
