# Details of the release's tests that have changed on purpose. `test-released-suites.sh` applies these rules, with `sed -E`, to its copy of the
# tests. Unlike an entry of `left-out.txt`, a rule keeps a test's other checks.

# `keyOf` may be `async`, which the release refused.
/^    promise: async \(\) => "key",$/d
/^\/\/ @ts-expect-error: keyOf cannot be async$/d

# The wording of a warning.
s#/idle key stays\.#/the key stays.#

# `paths.sh` sets the variable that a stand-in for `gh` reads.
/^(view|create|upload|download|edit)\) / s#\$RELEASE#$ASSETS#g
s#RELEASE: release, BREAK#ASSETS: release, BREAK#

# If the polling client lagged, the copy in its response would count towards the backlog limit.
s#^( +for \(let count = 0; count < 8; count\+\+\)) (await reader\.say\(\);)$#\1 { \2 await until("the polling client has it", () => polling.got.length === reader.got.length); }#

# A free key goes to the second server while the first one has many, as it can in concurrent tests.
s#releasesOf\(a, key\)#releasesOf({ released: [...a.released, ...b.released] }, key)#
s#^    (a\.io\.sockets\.sockets\.get\(client\.id\))(\.on\("disconnect", async \(\) => await handled\))#    (\1 ?? b.io.sockets.sockets.get(client.id))\2#

# Presence data may be larger.
s#"1024" (in first\.do\("set_data", "me", "x" \*) 1024\)#"16384" \1 16384)#

# A request for a free key no longer chooses its holder, whereas `adopt` does.
s#^( +assert )(ask\(holder, f"/state\{query\}"\)\["holder"\] == holder\.id)$#\1ask(holder, "/adopt", f"bodies{holder.id}") and \2#
s#^( +assert )(ask\(holder, "/state\?doc=evaded"\)\["holder"\] == holder\.id)$#\1ask(holder, "/adopt", "evaded") and \2#

# Python's `count` and `clients` wait through an outage by default, as the changelog states.
s#(Manager\.(count|clients)\(.*timeout=)5\)$#\1None)#
