// Runs Prettier on the files that ESLint checks, from the root of the repository. The argument is `--check` or `--write`.

import { spawnSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { GENERATED, OLDER } from "./eslint.config.mjs";

/** The programs for the newest release stay as they are. */
const ignored = [...GENERATED, ...OLDER, "**/released"].map((pattern) => `!${pattern}`);
const prettier = fileURLToPath(new URL("node_modules/prettier/bin/prettier.cjs", import.meta.url));
const options = ["--log-level=warn", ...process.argv.slice(2), "**/*.{js,mjs,cjs,ts}", ...ignored];
process.exitCode = spawnSync(process.execPath, [prettier, ...options], { stdio: "inherit" }).status ?? 1;
