package fencegate.servlet;

import fencegate.Lease;
import jakarta.servlet.AsyncEvent;
import jakarta.servlet.AsyncListener;
import jakarta.servlet.http.HttpServletRequest;

/**
 * Keeps the lease of a request that continues asynchronously, for the tasks that borrow it.
 *
 * <p>After a timeout or an error those tasks may go on, so they keep the lease for good. That holds
 * nothing up, because the request's caller renews and releases the lock.
 */
final class AsyncRequest implements AsyncListener {
  /** Spring sets this attribute for {@code StreamingResponseBody} and the emitters. */
  private static final String IS_STREAMED =
      "org.springframework.web.filter.ShallowEtagHeaderFilter.STREAMING";

  private static final String IS_GUARDED = AsyncRequest.class.getName() + ".IS_GUARDED";

  private final Runnable endLease;
  private volatile boolean isAbandoned;

  private AsyncRequest(Runnable endLease) {
    this.endLease = endLease;
  }

  static void keepLease(HttpServletRequest request, Lease lease) {
    request.getAsyncContext().addListener(new AsyncRequest(lease.keep()));
  }

  /** The stream of a GET needs no token, so the caller can read it after its release. */
  static boolean isDownload(HttpServletRequest request) {
    return request.getMethod().equals("GET") && request.getAttribute(IS_STREAMED) != null;
  }

  /** Notes that {@code CallableGuard} looks after the request's task. */
  static void markGuarded(HttpServletRequest request) {
    request.setAttribute(IS_GUARDED, true);
  }

  static boolean isGuarded(HttpServletRequest request) {
    return request.getAttribute(IS_GUARDED) != null;
  }

  @Override
  public void onComplete(AsyncEvent event) {
    if (!isAbandoned) {
      endLease.run();
    }
  }

  @Override
  public void onTimeout(AsyncEvent event) {
    isAbandoned = true;
  }

  @Override
  public void onError(AsyncEvent event) {
    isAbandoned = true;
  }

  @Override
  public void onStartAsync(AsyncEvent event) {
    event.getAsyncContext().addListener(this);
  }
}
