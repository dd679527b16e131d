package connection

import (
	"context"
	"fmt"
	"strconv"
	"time"
)

// minSchemaRevision is the oldest fencegate.revision() that has all that this client uses. The script that
// Migrate runs may be newer.
const minSchemaRevision = 77

// checkSchema fails unless the schema is new enough. After one success, it sends no request. A failed check
// is repeated, because Migrate may follow it.
func (p *Pool) checkSchema(ctx context.Context, timeout time.Duration) error {
	if p.isSchemaChecked.Load() {
		return nil
	}
	row, _, err := p.sendInSlot(ctx, timeout, (*Conn).request, "select fencegate.revision()::text", nil)
	if err != nil {
		return err
	}
	if revision, _ := strconv.Atoi(row[0]); revision < minSchemaRevision {
		return oldSchema(fmt.Errorf("it has revision %d, but needs %d", revision, minSchemaRevision))
	}
	p.isSchemaChecked.Store(true)
	return nil
}

func oldSchema(cause error) error {
	return fmt.Errorf("fencegate: the schema fencegate is missing or old: call Client.Migrate: %w", cause)
}
