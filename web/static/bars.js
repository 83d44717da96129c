// Histograms and curves of a study, drawn by uPlot instead of the page's SVG. Pointer and arrow keys show each value.

function draw(box) {
  const { label, names, values, texts, range } = JSON.parse(box.dataset.bars);
  const colour = (name) => () => getComputedStyle(box).getPropertyValue(name).trim();
  const axis = { stroke: colour("--ink-3"), font: "11px sans-serif", ticks: { show: false } };
  const last = names.length - 1;
  const all = [...names.keys()];
  const ticks = all.filter((at) => last < 4 || at % Math.ceil(names.length / 4) === 1);
  const letters = Math.floor(32 / ticks.length);
  // Intervals are labelled with their start, at the left edge of their bar.
  const start = (at) => names[at].match(/^(-?\d\S*) (–|to <) /)?.[1];
  const tick = (at) => start(at) ?? (names[at].length > letters ? `${names[at].slice(0, letters - 1)}…` : names[at]);
  const size = () => ({ width: box.clientWidth, height: 130 });
  const shown = document.createElement("output");
  const options = {
    ...size(),
    scales: { x: { time: false, range: [-0.5, last + 0.5] }, y: { range } },
    axes: [
      { ...axis, size: 22, grid: { show: false }, splits: ticks.map((at) => (start(at) ? at - 0.5 : at)), values: () => ticks.map(tick) },
      { ...axis, size: 48, space: 24, grid: { stroke: colour("--line"), width: 1 } },
    ],
    series: [{}, { fill: colour("--accent"), width: 0, paths: uPlot.paths.bars({ size: [0.9, 60] }), points: { show: false } }],
    cursor: { y: false, drag: { x: false } },
    legend: { show: false },
    hooks: { setCursor: [({ cursor }) => (shown.textContent = texts[cursor.idx] ?? "")] },
  };
  box.classList.add("plotted");
  const chart = new uPlot(options, [all, values], box);
  Object.assign(chart.root, { tabIndex: 0, role: "group", ariaLabel: label }).append(shown);
  chart.root.addEventListener("keydown", (event) => {
    const now = chart.cursor.idx ?? -1;
    const next = { ArrowLeft: Math.max(now - 1, 0), ArrowRight: Math.min(now + 1, last), Home: 0, End: last }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    chart.setCursor({ left: chart.valToPos(next, "x"), top: 10 });
  });
  addEventListener("resize", () => chart.setSize(size()));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => chart.redraw());
}

document.querySelectorAll("[data-bars]").forEach(draw);
