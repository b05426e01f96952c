//! Lets plain cargo link the module on macOS, where the interpreter supplies Python's symbols at import.

fn main() {
    pyo3_build_config::add_extension_module_link_args();
}
