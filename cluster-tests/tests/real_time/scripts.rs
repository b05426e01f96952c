//! Tests the scripts that the other tests rely on.

use std::fs;
use std::process::Output;

use support::skips::tool;
use support::{folder, prepare};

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
fn the_watchdog_ends_a_test_that_hangs_and_names_it() {
    let program = "echo 'test slow has been running for over 60 seconds'
        echo 'test slow ... ok'
        echo 'test stuck::forever has been running for over 60 seconds'
        exec sleep 600";
    let output = watch("hangs", "3", program);
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(!output.status.success());
    let failures: Vec<&str> = printed.lines().filter(|line| line.contains("FAILED")).collect();
    assert_eq!(failures, ["test stuck::forever ... FAILED: it hangs, and was ended after 63 s"]);
}

#[test]
fn the_watchdog_passes_on_the_output_and_the_exit_status() {
    for status in [0, 101] {
        let output = watch("ends", "180", &format!(r"printf '  a \\n *\nno line break'; exit {status}"));
        assert_eq!(output.status.code(), Some(status));
        let repeat = if status == 0 { "" } else { "\nto repeat: cargo test --workspace --test sh\n" };
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("  a \\n *\nno line break{repeat}"));
    }
}

#[test]
fn the_watchdog_times_each_file_and_prints_how_to_repeat_a_failure() {
    let results =
        "test a::tests::one ... ok <1.5s>\ntest a::tests::two ... FAILED <2.5s>\ntest b::three ... ok <1.0s>";
    let output = watch("fails", "180", &format!("echo '{results}'; exit 101"));
    let repeat = "cargo test --workspace --test sh -- --include-ignored --exact a::tests::two";
    let expected = format!("{results}\n    1 s  b\n    4 s  a\nto repeat: {repeat}\n");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
}

/// Runs a shell script as cargo runs a test binary, and checks that its log is kept.
fn watch(name: &str, hang_seconds: &str, script: &str) -> Output {
    let folder = folder(name);
    let program = folder.join("sh-0123456789abcdef");
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
    let mut watchdog = prepare::script("watchdog.sh");
    watchdog.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("TEST_LOGS", folder.join("logs"));
    let output =
        watchdog.arg(program).args(["-c", script]).env("HANG_SECONDS", hang_seconds).output().unwrap();
    let log = fs::read_dir(folder.join("logs")).unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read(log.path()).unwrap(), output.stdout);
    fs::remove_dir_all(folder).unwrap();
    output
}
