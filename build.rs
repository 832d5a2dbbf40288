//! Generates the Rust code of the mesh from `proto/`. `protox` compiles it, so a build needs no
//! `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    tonic_prost_build::configure()
        .bytes(".")
        // These variants are large and rare. Without a box, every message would have their size.
        .boxed(".a3.mesh.v1.Request.request.accept")
        .boxed(".a3.mesh.v1.Reply.reply.promised")
        .compile_fds(protox::compile(["a3/mesh/v1/mesh.proto"], ["proto"])?)?;
    Ok(())
}
