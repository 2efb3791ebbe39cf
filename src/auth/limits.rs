//! The limits of the auth layer, each with its origin.

/// Maximum length of a user or role name: the store's key size limit minus the key prefix. etcd's store accepts names
/// of 32 KiB.
pub const NAME_BYTES_MAX: usize = 3_900;

/// Maximum size of a role or a user. Each change writes the whole record, and the store accepts none of 1 GiB.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

/// Maximum number of simple tokens. Beyond it, the token closest to expiry is evicted. Rarely reached: each token costs
/// a password check of at least a few milliseconds, and lives for five minutes.
pub const TOKENS_MAX: usize = 100_000;

/// Interval in milliseconds at which expired simple tokens are removed. Same as in etcd.
pub const TOKEN_SWEEP_MS: u64 = 1_000;
