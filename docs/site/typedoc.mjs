// TypeDoc writes Markdown, so that the site's navigation, search and link check cover the npm package. Paths start at this file.

export default {
  plugin: ["../../cluster-tests/js/node_modules/typedoc-plugin-markdown/dist/index.js"],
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
