/**
 * Locks whose stale writes Postgres refuses. Begin at {@link fencegate.Fencegate}.
 *
 * <p>The database decides who writes. {@code Acquisition} gets a {@code Grant} and {@code Renewer}
 * keeps it. {@code Context} knows the leases of each thread, and {@code Guard} presents their
 * tokens in each transaction. The client's README lists the rooms of this package.
 */
package fencegate;
