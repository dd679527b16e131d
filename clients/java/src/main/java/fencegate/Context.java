package fencegate;

import java.util.List;
import java.util.stream.Stream;

/**
 * The leases of a thread. A new thread has none, because it may outlive them.
 *
 * @param acquired those of the thread's own blocks. Each guards the thread until it is closed
 * @param inherited those that {@link Lease#wrap} has passed on. They guard the task to its end
 * @param lent the grants that {@link Lease#lendTo} has lent to the thread's task
 * @param isUnguarded whether the thread is exempt from the lease of a leader for all threads
 */
record Context(List<Lease> acquired, List<Lease> inherited, List<Grant> lent, boolean isUnguarded) {
  static final Context EMPTY = new Context(List.of(), List.of(), List.of(), false);
  static final Context UNGUARDED = new Context(List.of(), List.of(), List.of(), true);

  private static final ThreadLocal<Context> CURRENT = ThreadLocal.withInitial(() -> EMPTY);

  /** Returns the thread's context, without the leases that any thread has closed since. */
  static Context current() {
    Context context = CURRENT.get();
    for (Lease lease : context.acquired) {
      if (!lease.guardsItsThread()) {
        List<Lease> open = context.acquired.stream().filter(Lease::guardsItsThread).toList();
        CURRENT.set(new Context(open, context.inherited, context.lent, context.isUnguarded));
        return CURRENT.get();
      }
    }
    return context;
  }

  /** Gives the thread this context, and returns the one that it had. */
  static Context replace(Context context) {
    Context before = current();
    CURRENT.set(context);
    return before;
  }

  /** The leases that guard the thread, the innermost last. */
  List<Lease> leases() {
    if (inherited.isEmpty()) {
      return acquired;
    }
    Stream<Lease> inForce =
        inherited.stream()
            .filter(lease -> acquired.stream().noneMatch(own -> own.standsInFor(lease)));
    return Stream.concat(inForce, acquired.stream()).distinct().toList();
  }

  Context withAcquired(Lease lease) {
    return new Context(append(acquired, lease), inherited, lent, isUnguarded);
  }

  Context withLent(List<Grant> grants) {
    return new Context(acquired, inherited, grants, isUnguarded);
  }

  /** Returns the context of a task that runs under this lease and those of this context. */
  Context passOn(Lease lease) {
    return new Context(List.of(), append(leases(), lease), lent, isUnguarded);
  }

  private static List<Lease> append(List<Lease> leases, Lease last) {
    return Stream.concat(leases.stream().filter(lease -> lease != last), Stream.of(last)).toList();
  }
}
