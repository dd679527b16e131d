package fencegate;

import java.util.List;
import java.util.stream.Stream;

/** The leases of each thread. A new thread inherits none, because it may outlive them. */
final class Context {
  private static final ThreadLocal<List<Lease>> LEASES = ThreadLocal.withInitial(List::of);

  private Context() {}

  static List<Lease> leases() {
    return LEASES.get();
  }

  /** The leases that guard this client's database. */
  static List<Lease> leases(Fencegate client) {
    List<Lease> all = leases();
    return all.isEmpty() ? all : all.stream().filter(lease -> lease.client == client).toList();
  }

  /** Gives the thread exactly these leases, and returns those that it had. */
  static List<Lease> replace(List<Lease> leases) {
    List<Lease> before = leases();
    LEASES.set(leases);
    return before;
  }

  static List<Lease> with(List<Lease> more) {
    return Stream.concat(leases().stream(), more.stream()).distinct().toList();
  }

  static List<Lease> without(List<Lease> fewer) {
    return leases().stream().filter(lease -> !fewer.contains(lease)).toList();
  }
}
