package fencegate

import (
	"context"
	_ "embed"
	"fmt"

	"fencegate.invalid/fencegate/internal/connection"
)

// schema is a copy of sql/schema.sql, which tools/generate-schema writes.
//
//go:embed schema.sql
var schema string

// database/sql passes on no warnings of the server, so Migrate asks for their causes.
const selectWarnings = `select
	(select string_agg(relation::text, ', ') from fencegate.outdated_protections()),
	(select string_agg(warning, E'\n') from fencegate.setup_warnings() warning)`

// Migrate installs or upgrades the schema fencegate. It never downgrades, and is safe on a live database and
// in several processes at once. It logs what is left for an administrator to do.
func (c *Client) Migrate(ctx context.Context) error {
	conn, err := connection.Connect(ctx, c.connector, connection.RequestTimeout)
	if err != nil {
		return err
	}
	defer conn.Discard()
	err = conn.Exec(ctx, "begin isolation level read committed, read write;\n"+schema+"\n; commit")
	if err != nil {
		return fmt.Errorf("fencegate: migrating: %w", err)
	}
	// The script renews only protections whose tables it can lock at once. The procedure waits for them.
	var row []string
	if err = conn.Exec(ctx, "call fencegate.renew_protections()"); err == nil {
		row, err = conn.Query(ctx, selectWarnings)
	}
	if err != nil {
		return fmt.Errorf("fencegate: renewing the protections of tables: %w", err)
	}
	if tables := row[0]; tables != "" {
		c.logger().Warn("tables keep the triggers of an earlier version, which stale writes can get past",
			"tables", tables, "remedy", "as their owner: call fencegate.renew_protections()")
	}
	if warnings := row[1]; warnings != "" {
		c.logger().Warn(warnings)
	}
	return nil
}
