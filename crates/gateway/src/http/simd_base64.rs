//! The base64 engine for values in JSON documents.

cfg_select! {
    any(target_arch = "x86_64", target_arch = "aarch64") => {
        use std::sync::LazyLock;

        use base64::engine::Simd;
        use base64::engine::general_purpose::PAD;

        /// Standard base64 with padding, which uses AVX2 or NEON if the CPU has them.
        pub(crate) static BASE64: LazyLock<Simd> = LazyLock::new(|| Simd::standard(PAD));
    }
    _ => {
        pub(crate) use base64::engine::general_purpose::STANDARD as BASE64;
    }
}
