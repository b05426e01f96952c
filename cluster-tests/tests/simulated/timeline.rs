//! Tests the `--timeline` option of the `scenario` program. The image itself is tested beside the renderer.

use std::fs;
use std::path::Path;
use std::process::Command;

use support::folder;

/// Returns the exit code, the standard output and the standard error.
fn scenario(folder: &Path, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output =
        Command::new(env!("CARGO_BIN_EXE_scenario")).current_dir(folder).args(arguments).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn a_seed_gives_one_timeline_and_the_same_trace() {
    let folder = folder("timeline-seed");
    let plain = scenario(&folder, &["bridge", "7"]);
    assert_eq!(plain.0, Some(0), "{}", plain.2);
    assert_eq!(scenario(&folder, &["bridge", "7", "--timeline", "a.svg"]), plain);
    assert_eq!(scenario(&folder, &["--timeline", "b.svg", "bridge", "7", "3"]), plain);
    let [svg, again] = ["a.svg", "b.svg"].map(|name| fs::read_to_string(folder.join(name)).unwrap());
    assert_eq!(svg, again);
    // Link states are parsed from the text of real events.
    for part in [
        "bridge, seed 7, 3 simulated servers",
        "every promise was kept",
        " suspect</title>",
        " down (no heartbeat",
    ] {
        assert!(svg.contains(part), "{part:?} is missing in {svg}");
    }
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_program_that_does_not_start_has_a_timeline() {
    let folder = folder("timeline-program");
    let (code, _, error) = scenario(&folder, &["--run", "exit 7", "split", "--timeline", "play.svg"]);
    assert_eq!(code, Some(1), "{error}");
    let svg = fs::read_to_string(folder.join("play.svg")).unwrap();
    for part in [">failed<", ">s0 at ", "The program of s0 has ended by itself (exit status: 7)"] {
        assert!(svg.contains(part), "{part:?} is missing in {svg}");
    }
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn bad_arguments_are_refused_before_the_play() {
    let folder = folder("timeline-arguments");
    let cases: [(&[&str], &str); 6] = [
        (&["split", "7", "--timeline"], "--timeline needs a file name"),
        (&["--timeline", "--run", "true", "split"], "--timeline needs a file name"),
        (&["split", "--timeline", "a.svg", "--timeline", "b.svg"], "only once"),
        (&["--all", "1", "--timeline", "a.svg"], "cannot be combined with --all"),
        (&["unknown", "--timeline", "a.svg"], "With --timeline FILE"),
        (&["split", "--timeline", "missing/a.svg"], "cannot write the timeline to missing/a.svg: "),
    ];
    for (arguments, expected) in cases {
        let (code, trace, error) = scenario(&folder, arguments);
        assert!(
            code == Some(2) && trace.is_empty() && error.contains(expected),
            "{arguments:?}: {code:?}, {error}"
        );
    }
    // This fails if a file was created.
    fs::remove_dir(folder).unwrap();
}
