// The Nuxt recipe of the manual. It has its own file, and so its own timeout, because the build is slow.

import { test } from "node:test";
import { deploy, makeApplication, needsFrameworks } from "../application.mjs";
import { checkRecipe, readRecipe } from "../recipe.mjs";
import { run } from "../../support/project.mjs";

/** These settings only shorten the build. */
const CONFIG = {
  telemetry: false,
  devtools: { enabled: false },
  sourcemap: false,
  vite: { build: { minify: false } },
};

test("the Nuxt recipe works from a production build", needsFrameworks, async (t) => {
  const { files, command, workload } = readRecipe("Nuxt");
  workload.add(files);
  const application = makeApplication(["nuxt", "socket.io"], {
    ...files,
    "nuxt.config.mjs": `export default ${JSON.stringify(CONFIG)};`,
    "app/app.vue": "<template><p>Chat</p></template>",
  });
  run(process.execPath, ["node_modules/nuxt/bin/nuxt.mjs", "build"], application);
  await checkRecipe(t, await deploy(application, ".output"), command, { workload });
});
