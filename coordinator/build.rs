//! Compiles the public API without a system `protoc`. Only the coordinator needs it.

use std::{env, fs, path::PathBuf};

use prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto/api");
    let files = protox::compile(["grayfin/api/v1/api.proto"], ["../proto/api"])?;
    // For server reflection.
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("api.bin"), files.encode_to_vec())?;
    tonic_prost_build::configure().compile_fds(files)?;
    Ok(())
}
