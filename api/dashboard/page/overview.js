// The Overview, the dashboard's first view: a status headline, the causes of stuck work, charts, the busiest queues, and the nodes.

import { busiestQueues } from "./busiest_queues.js";
import { currentCauses } from "./diagnostics_cache.js";
import { causeList } from "./cause_list.js";
import { h, render } from "./dom.js";
import { gettingStarted } from "./getting_started.js";
import { overviewCharts } from "./history_charts.js";
import { live } from "./live_state.js";
import { nodeCards } from "./node_cards.js";
import { statusHeadline } from "./status_headline.js";

export const overview = () => {
  const headline = h("div", { class: "verdict", role: "status" });
  const list = causeList();
  const intro = h("div");
  const charts = overviewCharts();
  const busiest = busiestQueues();
  const nodes = nodeCards();
  return {
    title: "Overview",
    hasHeading: true,
    element: h("div", {}, headline, list.element, intro, charts.element, busiest.element, nodes.element),
    update() {
      const causes = currentCauses();
      render(headline, statusHeadline(causes));
      if (causes) list.update(causes);
      render(intro, live.complete && !live.queues.size && gettingStarted());
      charts.update();
      busiest.update();
      nodes.update(causes);
    },
  };
};
