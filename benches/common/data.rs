//! Deterministic keys and values that resemble those of Kubernetes.

use seeded::Random;

/// Scrambles a number. This is a bijection, so different numbers stay different.
pub fn mix(number: u64) -> u64 {
    Random::new(number).next_u64()
}

const APPS: [&str; 8] = [
    "api-gateway",
    "billing",
    "cart",
    "checkout",
    "inventory",
    "payments",
    "search",
    "web-frontend",
];

/// Returns a key `/registry/pods/<namespace>/<name>` of about 50 bytes. Consecutive numbers give scattered keys.
pub fn key(number: u64) -> Vec<u8> {
    let h = mix(number);
    let app = APPS[(h % 8) as usize];
    let namespace = (h >> 3) % 200;
    format!("/registry/pods/team-{namespace:03}/{app}-{:010x}-{:06x}", h >> 24, h & 0xff_ffff)
        .into_bytes()
}

/// Returns an incompressible value of `bytes` bytes.
pub fn value(number: u64, bytes: usize) -> Vec<u8> {
    (0..bytes.div_ceil(8) as u64)
        .flat_map(|word| mix(number ^ word << 40).to_le_bytes())
        .take(bytes)
        .collect()
}
