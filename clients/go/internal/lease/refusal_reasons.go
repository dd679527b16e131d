package lease

import "net/http"

// RefusalReason is a reason for which Postgres refuses a token.
type RefusalReason struct {
	// Name is the name in the view fencegate.rejections.
	Name string
	// IsRenewable means that the token writes again after a renewal.
	IsRenewable bool
	// The response of the middleware.
	Status        int
	Title, Advice string
}

var refusalReasons = map[string]RefusalReason{
	"ZF001": {
		Name:   "stale",
		Status: http.StatusPreconditionFailed,
		Title:  "The fencing token is stale",
		Advice: "acquire the fence again",
	},
	"ZF002": {
		Name:        "not-renewed",
		IsRenewable: true,
		Status:      http.StatusConflict,
		Title:       "The lease was not renewed since the database restarted",
		Advice:      "renew the lease, then try again",
	},
}

// ReasonOf returns why Postgres has refused a token, or the zero value for any other error.
func ReasonOf(err error) RefusalReason { return refusalReasons[SQLState(err)] }

// IsRefusal reports whether Postgres has refused a token.
func IsRefusal(err error) bool { return ReasonOf(err).Name != "" }

// IsFinalRefusal reports whether Postgres has refused a token that no renewal can save.
func IsFinalRefusal(err error) bool { return IsRefusal(err) && !ReasonOf(err).IsRenewable }
