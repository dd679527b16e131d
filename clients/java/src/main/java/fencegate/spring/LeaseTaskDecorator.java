package fencegate.spring;

import fencegate.Lease;
import org.springframework.core.task.TaskDecorator;

/**
 * Runs each task under the leases of the thread that submits it. The holder has to wait for the
 * task: after the release, its statements are refused.
 */
public final class LeaseTaskDecorator implements TaskDecorator {
  @Override
  public Runnable decorate(Runnable task) {
    return Lease.current().map(lease -> lease.wrap(task)).orElse(task);
  }
}
