// Runs the search of a built site without a browser, and prints the pages that each query finds, best first.
// Usage: node search.js SITE QUERY...
const fs = require("node:fs");
const vm = require("node:vm");

const [site, ...queries] = process.argv.slice(2);
const browser = vm.createContext({
  document: { getElementById: () => null },
  SPHINX_HIGHLIGHT_ENABLED: false,
  URLSearchParams,
  _ready: () => {},
  _: (text) => text, // translations
});
browser.window = browser;
for (const file of ["_static/searchtools.js", "_static/language_data.js", "searchindex.js"]) {
  vm.runInContext(fs.readFileSync(`${site}/${file}`, "utf8"), browser);
}
const search = vm.runInContext("Search", browser);
const pages = (query) => {
  browser.location = { search: `?${new URLSearchParams({ q: query })}` };
  return search._performSearch(...search._parseQuery(query)).map(([page]) => page).reverse();
};
console.log(JSON.stringify(Object.fromEntries(queries.map((query) => [query, pages(query)]))));
