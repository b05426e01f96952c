// TypeDoc writes Markdown, so that the site's navigation, search and link check cover the npm package. Paths start at this file.

/**
 * No sort order of TypeDoc puts one name first. The low priority runs this after the groups are sorted.
 * @param {import("typedoc").Application} app
 */
function openWithCreateAdapter(app) {
  const moveToFront = ({ project }) => {
    const [{ children }] = project.getChildByName("index").groups;
    const index = children.findIndex(({ name }) => name === "createAdapter");
    if (index < 0) throw new Error("createAdapter is not in the first group of the reference");
    children.unshift(...children.splice(index, 1));
  };
  app.converter.on("resolveEnd", moveToFront, -1000);
}

export default {
  plugin: ["../../.ci/lint/node_modules/typedoc-plugin-markdown/dist/index.js", openWithCreateAdapter],
  tsconfig: "../../src/nodejs/tsconfig.json",
  // The `exports` of the package.
  entryPoints: ["index.ts", "client.ts", "testing/index.ts"].map((file) => `../../src/nodejs/lib/${file}`),
  // `just lint` checks the types.
  skipErrorChecking: true,
  treatWarningsAsErrors: true,
  // Some signatures name a structural type that the package does not export.
  validation: { notExported: false },
  excludeExternals: true,
  excludeInternal: true,
  excludeProtected: true,
  disableSources: true,
  readme: "none",
  sort: ["source-order"],
  groupOrder: ["Functions", "Classes", "*"],

  router: "module",
  entryFileName: "modules",
  pageTitleTemplates: { module: ({ name }) => (name === "index" ? "roomcast" : `roomcast/${name}`) },
  hideBreadcrumbs: true,
  hidePageHeader: true,
  useCodeBlocks: true,
  parametersFormat: "table",
  propertiesFormat: "table",
  typeDeclarationFormat: "table",
  tableColumnSettings: { hideInherited: true, hideOverrides: true },
  // TypeDoc numbers equal names in another way than the site does, so it links to anchors of its own.
  useHTMLAnchors: true,
  anchorPrefix: "api-",
};
