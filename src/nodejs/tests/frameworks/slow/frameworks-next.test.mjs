// The Next.js recipe of the manual. It has its own file, and so its own timeout, because the build is slow.

import { test } from "node:test";
import { deploy, makeApplication, needsFrameworks } from "../application.mjs";
import { checkRecipe, readRecipe } from "../recipe.mjs";
import { run } from "../../support/project.mjs";

process.env.NEXT_TELEMETRY_DISABLED = "1";

test("the Next.js recipe works from a standalone build", needsFrameworks, async (t) => {
  const { files, command, workload } = readRecipe("Next.js");
  workload.add(files);
  const application = makeApplication(["next", "socket.io"], files);
  run(process.execPath, ["node_modules/next/dist/bin/next", "build"], application);
  await checkRecipe(t, await deploy(application, ".next/standalone"), command, { workload });
});
