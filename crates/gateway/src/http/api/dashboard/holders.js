// Who holds what? Held fences are not green, because a holder that hangs renews its lease like any other.

function holderRow({ fence, label, granted_at: grantedAt, waiting, scheduled_for: scheduledFor }) {
  return fenceRow(fence, badge(waiting ? 'warn' : 'plain', 'for ' + since(grantedAt)),
    [holderText(label), scheduledFor && detail('The run for ' + scheduledText(scheduledFor))],
    waiting > 0 && make('b', { class: 'warn' }, counted(waiting, 'client') + ' waiting'));
}

function holdersSection({ fences, held_count: total }) {
  const held = fences.filter((fence) => fence.held);
  const order = held[0]?.waiting ? ', those with waiters first' : ', the longest first';
  return listSection({
    list: 'held', title: 'Held locks', rows: held.map(holderRow), hasMore: held.length < total,
    summary: total.toLocaleString('en') + ' held' + (total > 1 ? order : ''),
  });
}

function freeRow({ fence, granted_at: grantedAt, reserved_for_ms: reservedFor }) {
  return fenceRow(fence, badge('plain', reservedFor ? 'reserved' : 'free'),
    faint(`Last acquired ${since(grantedAt)} ago`), reservedFor && faint('Free in ' + duration(reservedFor)));
}

function freeSection({ fences, next }) {
  return listSection({ list: 'free', title: 'Free locks', rows: fences.map(freeRow), hasMore: next });
}
