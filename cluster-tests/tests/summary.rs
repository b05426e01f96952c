//! Runs last, and names the command for the tests that `cargo test --workspace` leaves out.

fn main() {
    // Tools such as nextest read the list.
    if !std::env::args().any(|argument| argument == "--list") {
        println!(
            "\nThese tests need only Rust. To test Node.js, Python and official clients in real time, run:"
        );
        println!("    cluster-tests/scripts/test-integration.sh");
    }
}
