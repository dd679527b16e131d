package fencegate;

/** Work that runs under a lock, and may throw {@code E}. */
@FunctionalInterface
public interface Job<E extends Exception> {
  void run(Lease lease) throws E;
}
