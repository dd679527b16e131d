package fencegate;

import java.lang.reflect.Method;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.function.Supplier;

/**
 * Runs a request to its end, also if the caller is interrupted. The interrupt of a virtual thread
 * closes the socket that it uses. The caller could then neither learn of a grant, nor release it.
 */
final class Uninterrupted {
  /** Null before Java 21. */
  private static final Method IS_VIRTUAL = findIsVirtual();

  private static final Executor PLATFORM_THREADS =
      Executors.newCachedThreadPool(work -> Threads.create("request", work));

  private Uninterrupted() {}

  static <T> T get(Supplier<T> request) {
    if (!isVirtual(Thread.currentThread())) {
      return request.get();
    }
    try {
      return CompletableFuture.supplyAsync(request, PLATFORM_THREADS).join();
    } catch (CompletionException e) {
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
  }

  private static boolean isVirtual(Thread thread) {
    try {
      return IS_VIRTUAL != null && (Boolean) IS_VIRTUAL.invoke(thread);
    } catch (ReflectiveOperationException e) {
      throw new AssertionError("Thread.isVirtual is public, and throws nothing", e);
    }
  }

  private static Method findIsVirtual() {
    try {
      return Thread.class.getMethod("isVirtual");
    } catch (NoSuchMethodException e) {
      return null;
    }
  }
}
