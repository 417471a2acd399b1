//! Compiles the wire contract without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/grayfin.proto");
    let files = protox::compile(["proto/grayfin.proto"], ["proto"])?;
    tonic_prost_build::configure()
        .codec_path("crate::wire::codec::SmallBufferCodec")
        .compile_fds(files)?;
    Ok(())
}
