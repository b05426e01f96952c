//! Installs and builds what the other suites need, so that no compiler runs beside their tests. A step that fails panics.

use support::releases::Release;
use support::{prepare, programs};

#[test]
fn the_examples_build() {
    assert!(programs::chat().is_file());
}

#[test]
fn the_official_client_installs() {
    prepare::node();
}

#[test]
fn the_npm_package_builds() {
    prepare::npm_package();
}

#[test]
fn the_python_package_builds() {
    prepare::python();
}

#[test]
fn the_frameworks_install() {
    let Some(()) = support::slow() else { return };
    prepare::part(&["packages", "cluster-tests/frameworks"]);
}

#[test]
fn the_releases_build() {
    for release in Release::ALL {
        let Some(released) = release.build() else { return };
        assert!(released.server.is_file());
    }
}
