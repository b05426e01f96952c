#!/usr/bin/env node
// The entry point of the `roomcast` command, as in `npx roomcast status`. The addon implements it.

import { getNative } from "./native";

process.exitCode = getNative().runCommand(process.argv.slice(2));
