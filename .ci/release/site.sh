#!/usr/bin/env bash
# Builds the site in `target/site` from the Markdown, the sources of both packages, and the output of `cargo doc`. A broken link fails it.
#
# With REPOSITORY_URL, links to source files lead to this commit on GitHub. Without it, they lead to copies in the site.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../../cluster-tests/scripts/paths.sh"
cd "$ROOT"
pages=target/site-pages
modules=.ci/lint/node_modules

"$SCRIPTS/prepare.sh" packages .ci/lint
"$SCRIPTS/prepare.sh" packages src/nodejs
"$SCRIPTS/prepare.sh" site-tools

rm -rf "$pages" target/site
mkdir -p "$pages"/{assets,docs/api/python}
cp docs/site/zensical.yml target
cp docs/site/style.css "$modules/@mermaid-js/tiny/dist/mermaid.tiny.js" "$pages/assets"

# Pages and linked files keep their paths, so relative links hold. Zensical checks only links to pages and images; git checks the others.
for page in README.md CHANGELOG.md src/README.md src/{nodejs,python}/README.md cluster-tests/{,contract/}README.md docs/*.md docs/design/*.md; do
    cp --parents "$page" "$pages"
    while read -r link; do
        file=$(realpath -m --relative-to=. "$(dirname "$page")/$link")
        git ls-files --cached --others --exclude-standard --error-unmatch "$file" | xargs -r cp --parents -t "$pages"
        if [[ ${REPOSITORY_URL:-} && $file != *.png && $file != *.svg ]]; then
            sed -i "s|]($link\([)#]\)|]($REPOSITORY_URL/blob/$(git rev-parse HEAD)/$file\1|g" "$pages/$page"
        fi
    done < <(grep -oP '\]\(\K(?!\w+:)[^)#]+' "$page" | grep -v '\.md$')
    [ -z "${REPOSITORY_URL:-}" ] || sed -i "s|<URL of this repository>|$REPOSITORY_URL|g" "$pages/$page"
done
# A package's README is also shown without the manual, so it has paths instead of links.
for folder in src src/nodejs src/python; do
    root=$(realpath --relative-to="$folder" .)
    sed -i -E "s|\`[^\`]*/tree/main/docs\`|[all pages]($root/README.md#documentation)|
        s|\`[^\`]*/blob/main/(docs/[^\`]*)\`|[\\1]($root/\\1)|
        s|\`(docs/[a-zA-Z/-]+\\.md(#[a-z0-9_-]+)?)\`|[&]($root/\\1)|g" "$pages/$folder/README.md"
done
# A web server would show an example's page instead of listing its folder.
find "$pages" -name index.html -delete
[ -z "${REPOSITORY_URL:-}" ] || echo "  - Repository: $REPOSITORY_URL" >>target/zensical.yml

# The links to the generated pages are comments in the repository.
sed -i '/^<!-- site$/d; /^-->$/d' "$pages/docs/reference.md"
"$modules/.bin/typedoc" --options docs/site/typedoc.mjs --out "$pages/docs/api/nodejs" --logLevel Warn
for module in roomcast roomcast.client roomcast.testing roomcast.testing.plugin; do
    echo "::: $module" >"$pages/docs/api/python/$module.md"
done

target/site-tools/bin/zensical build --clean --config-file target/zensical.yml
mkdir target/site/docs/api/rust
cp -r "${BUILT%/*}"/doc/* target/site/docs/api/rust
ls target/site/docs/api/rust/{roomcast,roomcast_testing}/index.html >/dev/null
