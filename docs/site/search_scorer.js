// Ranks the results of the site's search. A heading of the manual ranks above a Python name, and a Python name above a
// word in the text. The pages for contributors and the changelog rank below the manual.
var Scorer = {
  score([page, , anchor, , score]) {
    // A section with exactly this heading ranks above the pages that only have one of its words in a heading.
    const ranked = anchor && score === Scorer.title ? score + 0.5 : score;
    return /DESIGN$|^CONTRIBUTING$|^CHANGELOG$|^docs\/internals$/.test(page) ? ranked / 3 : ranked;
  },
  title: 15,
  partialTitle: 7,
  objNameMatch: 11,
  objPartialMatch: 4,
  objPrio: {},
  objPrioDefault: 0,
  term: 5,
  partialTerm: 2,
};
