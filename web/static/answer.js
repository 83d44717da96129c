// The page of an analysis loads its answer when the run's state changes.

const state = () => document.querySelector("h1[data-state]").dataset.state;
const first = state();
addEventListener("replaced", () => state() !== first && location.reload());
