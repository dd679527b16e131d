//go:build !go1.27

package guard

import (
	"database/sql/driver"

	"fencegate.invalid/fencegate/internal/drivers"
)

// withColumnScanner has nothing to add: driver.RowsColumnScanner came with Go 1.27.
func withColumnScanner(r *rows, _ driver.Rows, _ *drivers.Pgx) driver.Rows { return r }
