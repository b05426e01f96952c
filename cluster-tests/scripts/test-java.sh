#!/usr/bin/env bash
# Compiles examples/java/KeepUp.java, and tests its state machine.
#
#   test-java.sh [JAR]...   with each of these builds of org.json; Debian's two differ in whether JSONException is checked
#
# Debian has no socket.io-client-java, so cluster-tests/java/declarations declares the members that the file uses. They are not on the class path
# of the tests, which shows that the state machine needs only org.json.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

[ $# -gt 0 ] || set -- /usr/share/java/json-android.jar /usr/share/java/json-latest.jar
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
# The category `options` warns that newer JDKs will drop Java 8, which Android needs.
compile=(javac -J-XX:TieredStopAtLevel=1 --release 8 -encoding UTF-8 -Xlint:all -Xlint:-options -Werror)

find cluster-tests/java/declarations -name '*.java' -exec "${compile[@]}" -d "$out/declarations" {} +
for json; do
    if [ ! -f "$json" ]; then
        echo "missing: $json; install libandroid-json-org-java (Debian), or pass the path of an org.json jar" >&2
        exit 1
    fi
    echo "with $json"
    "${compile[@]}" -cp "$json:$out/declarations" -d "$out/classes" examples/java/KeepUp.java cluster-tests/java/StateTest.java
    java -XX:TieredStopAtLevel=1 -cp "$json:$out/classes" roomcast.StateTest cluster-tests/vectors/replay.json
done
