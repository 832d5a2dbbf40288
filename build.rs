//! Generates the mesh's gRPC code from `proto/`. It uses `protox`, so that building does not
//! require `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    tonic_prost_build::configure()
        .bytes(".")
        // These variants are large and rare. Boxing them keeps all the other messages small.
        .boxed(".a3.mesh.v1.Request.request.accept")
        .boxed(".a3.mesh.v1.Reply.reply.promised")
        .compile_fds(protox::compile(["a3/mesh/v1/mesh.proto"], ["proto"])?)?;
    Ok(())
}
