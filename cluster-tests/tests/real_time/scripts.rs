//! Tests the scripts that the other tests rely on.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use support::skips::tool;
use support::{ROOT, folder, prepare};

#[test]
fn packages_from_npm_are_installed_once() {
    if tool("npm").is_none() {
        return;
    }
    let folder = folder("npm");
    fs::create_dir_all(folder.join("one")).unwrap();
    fs::write(folder.join("one/package.json"), r#"{"name":"one","version":"1.0.0"}"#).unwrap();
    fs::write(folder.join("package.json"), r#"{"dependencies":{"one":"file:one"}}"#).unwrap();
    let lock = r#"{"lockfileVersion":3,"packages":{"":{"dependencies":{"one":"file:one"}},
        "one":{"version":"1.0.0"},"node_modules/one":{"resolved":"one","link":true}}}"#;
    fs::write(folder.join("package-lock.json"), lock).unwrap();
    let path = folder.to_str().unwrap();
    let install = |path| {
        let output = prepare::run_part(&["packages", path]);
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    };
    let installed =
        || fs::metadata(folder.join("node_modules/.package-lock.json")).unwrap().modified().unwrap();

    std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| install(path))).map(|it| it.join().unwrap().unwrap())
    });
    let first = installed();
    assert!(folder.join("node_modules/one/package.json").is_file());
    install(path).unwrap();
    assert_eq!(installed(), first, "there was nothing to do");

    fs::write(folder.join("package-lock.json"), lock).unwrap();
    install(path).unwrap();
    assert!(installed() > first, "the lock file is newer");
    fs::write(folder.join("package-lock.json"), lock).unwrap();
    fs::write(folder.join("package.json"), "{").unwrap();
    assert!(install(path).unwrap_err().contains("package.json"));
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn the_full_run_resumes_after_a_failure_or_an_interruption() {
    let Some(checkout) = checkout("resumes") else { return };
    let run = |script| played(&checkout, script);
    assert_eq!(run("! GRID='kill -9 $$ $BASHPID' .ci/full simulation"), "simulation grid");
    assert_eq!(run("! GRID=false .ci/full simulation update"), "grid node released");
    assert_eq!(run("! .ci/full --verify simulation && .ci/full simulation update"), "grid");
    assert_eq!(run(".ci/full simulation update && .ci/full --verify simulation update"), "");
    assert_eq!(
        run("! GRID=false .ci/full --again simulation && .ci/full simulation"),
        "simulation grid grid"
    );
    fs::remove_dir_all(checkout).unwrap();
}

#[test]
fn the_full_run_records_only_whole_checks_of_an_unchanged_checkout() {
    let Some(checkout) = checkout("records") else { return };
    let run = |script: &str| played(&checkout, script);
    for change in ["true", "echo 1 >new", "echo 2 >new", "git add new && commit", "echo 3 >new"] {
        let script = format!("{change} && .ci/full simulation && .ci/full simulation");
        assert_eq!(run(&script), "simulation grid", "{change}");
    }
    assert_eq!(run("! .ci/full --verify simulation"), "");
    let edits = "GRID='touch edit' .ci/full --again simulation && rm edit && .ci/full simulation";
    assert_eq!(run(edits), "simulation grid grid");
    assert_eq!(
        run("ROOMCAST_SEED=7 GRID='! printenv ROOMCAST_SEED' .ci/full --again simulation"),
        "simulation grid"
    );
    // This machine cannot have Kubernetes.
    run(
        "git checkout new; .ci/full kubernetes >target/out; [ $? = 77 ] && grep -q 'LEFT OUT  kubernetes' target/out",
    );
    run("! .ci/full --verify kubernetes");
    fs::remove_dir_all(checkout).unwrap();
}

/// A repository with the scripts of CI, in which a recipe only prints its name. The recipe `grid` also runs `$GRID`.
fn checkout(name: &str) -> Option<PathBuf> {
    tool("git")?;
    let checkout = folder(name);
    let script = r#"mkdir -p .ci cluster-tests/{scripts,kubernetes} && echo /target >.gitignore
        cp "$ROOT"/.ci/{full,steps.sh,tree-id.sh} .ci
        cp "$ROOT"/cluster-tests/scripts/{paths.sh,releases.txt} cluster-tests/scripts
        echo 'exit 77' >cluster-tests/kubernetes/cluster.sh && chmod +x cluster-tests/kubernetes/cluster.sh
        echo 'install_system_tools() { :; }; install_packages() { :; }
            just() { echo "played ${2:-$1}"; [ "$1" != grid ] || eval "${GRID:-}"; }' >.ci/tools.sh
        git init --quiet && git add --all && commit"#;
    played(&checkout, script);
    Some(checkout)
}

/// Runs a script in a [`checkout`], and returns the recipes that it has played.
fn played(checkout: &Path, script: &str) -> String {
    let commit = "commit() { git -c user.name=test -c user.email=test@example.com commit -qm test; }";
    let mut bash = Command::new("bash");
    bash.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("ROOT", ROOT).current_dir(checkout);
    let output = bash.args(["-c", &format!("{commit}; {script}")]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    printed.lines().filter_map(|line| line.strip_prefix("played ")).collect::<Vec<_>>().join(" ")
}
