/**
 * Locks whose former holders cannot write to Postgres. Start with {@link fencegate.Fencegate}.
 *
 * <p>{@link fencegate.Fencegate#lock(String)} returns a {@link fencegate.Lease} for the current
 * thread. A data source from {@link fencegate.Fencegate#guard} sends the lease's token in each
 * transaction, and Postgres refuses the transaction if another client has had the lock since.
 */
package fencegate;
