//! Models of two gateways that serve one lease. Neither may end the lease while its client renews it.

mod adoption;
mod retry;
