package fencegate.shedlock;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;

/** Handles the result of a ShedLock task that is lazy: its work begins only when it is consumed. */
final class LazyResult {
  /** By name, because Reactive Streams is not a dependency. */
  private static final Set<String> LAZY_TYPES =
      Set.of(
          "java.util.stream.BaseStream",
          "java.util.concurrent.Flow$Publisher",
          "org.reactivestreams.Publisher");

  private static final ClassValue<Boolean> IS_LAZY =
      new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
          return LAZY_TYPES.contains(type.getName())
              || type.getSuperclass() != null && get(type.getSuperclass())
              || Stream.of(type.getInterfaces()).anyMatch(this::get);
        }
      };

  /** A program can generate the names of its tasks. */
  private static final int MAX_WARNINGS = 100;

  private static final Set<String> WARNED_TASKS = ConcurrentHashMap.newKeySet();

  private LazyResult() {}

  /**
   * Consumes a {@code Stream} while the lock is held, and returns a stream of its elements. Any
   * other lazy result gets one warning for each task. It is no error, because it may only carry the
   * values of work that has committed.
   */
  @SuppressWarnings("unchecked") // A stream replaces a stream.
  static <T> T evaluate(T result, String task) {
    if (result instanceof Stream<?> stream) {
      try (stream) {
        return (T) stream.toList().stream();
      }
    }
    boolean isLazy = result != null && IS_LAZY.get(result.getClass());
    if (isLazy && WARNED_TASKS.size() < MAX_WARNINGS && WARNED_TASKS.add(task)) {
      System.getLogger("fencegate")
          .log(
              System.Logger.Level.WARNING,
              ("a task of the lock \"%s\" has returned unfinished work (%s), which the lock does not"
                      + " cover. Finish it before you return, or return a CompletableFuture")
                  .formatted(task, result.getClass().getName()));
    }
    return result;
  }
}
