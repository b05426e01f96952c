# Calls of other libraries that have changed since the newest release. `test-released-suites.sh` applies these rules, with `sed -E`, to its
# copy of the release's tests.

# OpenTelemetry's `sdk-trace` replaces `sdk-trace-node`.
s#^  ("@opentelemetry/)sdk-trace-node",#  \1sdk-trace", \1context-async-hooks",#
s#NodeTracerProvider(, .*/sdk-trace)-node#TracerProvider\1#
/^new NodeTracerProvider\(.*\.register\(\);$/c\
const { context, propagation, trace } = require("@opentelemetry/api");\
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] }));\
context.setGlobalContextManager(new (require("@opentelemetry/context-async-hooks").AsyncLocalStorageContextManager)().enable());\
propagation.setGlobalPropagator(new (require("@opentelemetry/core").W3CTraceContextPropagator)());

# TypeScript 7 no longer infers these settings of the NestJS application.
s#^    outDir: "dist",$#    rootDir: "src", outDir: "dist", types: ["node"],#

# PM2 7.1 writes the output of a worker's children to the application's log.
s#\["pm2/pm2\.log", "tenant\.log"\]#["npm.log", "tenant.log"]#

# Granian 3 has the names that a test gave to Granian 2.
s#replace\("_spawn_asgi_", f#replace("_spawn_asgi_asyncio_", f#

# The types of Node.js 26 need this setting for `import cluster from "node:cluster"`. The other module resolutions imply it.
s#moduleResolution: ModuleResolutionKind\.Node10#&, allowSyntheticDefaultImports: true#

# Cargo gives each crate its own folder.
s#"deps/libmodule\.so", "deps/libmacros-\*\.so", "build-script-build"#"libmodule.so", "libmacros*.so", "build?script?build"#
s#^( +)if file\.suffix == "\.rlib":#\1options.append(f"-L{file.parent}")\n&#

# Version 6 of the Redis client has a default timeout for commands.
s#(createClient\(\{ url: `redis://127\.0\.0\.1:\$\{redis\}`) \}#\1, commandOptions: { timeout: 0 } }#
