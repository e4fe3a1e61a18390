package jsonapi

import (
	"context"
	"errors"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// Error describes a failed request.
type Error struct {
	HTTPStatus int    `json:"-"` // status of the HTTP response
	Reason     string `json:"reason"`
	Message    string `json:"message"`
	// Revision depends on Reason. With condition_failed, it is the mod revision of the key. With compacted, it is the
	// oldest revision that can still be read. With dismissed, it is the age of the request for a latch.
	Revision uint64 `json:"revision,omitempty"`
	// Key is the counter of out_of_bounds, or the key of a conflict. If it is not UTF-8, KeyBase64 is set instead.
	Key       *string `json:"key,omitempty"`
	KeyBase64 string  `json:"key_base64,omitempty"`
}

// reasonsByError maps errors to HTTP statuses and reasons. The first match wins.
var reasonsByError = []struct {
	err    error
	status int
	reason string
}{
	{client.ErrOutcomeUnknown, http.StatusGatewayTimeout, "outcome_unknown"},
	{client.ErrAnswerLost, http.StatusGatewayTimeout, "answer_lost"},
	{client.ErrRequestExpired, http.StatusConflict, "request_expired"},
	{client.ErrIdempotencyKeyReused, http.StatusUnprocessableEntity, "idempotency_key_reused"},
	{client.ErrVoid, http.StatusConflict, "attempt_void"},
	{client.ErrNotFound, http.StatusNotFound, "not_found"},
	{client.ErrLeaseNotFound, http.StatusNotFound, "lease_not_found"},
	{client.ErrConditionFailed, http.StatusPreconditionFailed, "condition_failed"},
	{client.ErrFenced, http.StatusPreconditionFailed, "fenced"},
	{client.ErrCompacted, http.StatusGone, "compacted"},
	{client.ErrSlowWatch, http.StatusGone, "slow_watch"},
	{client.ErrRevisionAhead, http.StatusBadRequest, "revision_ahead"},
	{client.ErrKeyEmpty, http.StatusBadRequest, "key_empty"},
	{client.ErrKeyTooLarge, http.StatusRequestEntityTooLarge, "key_too_large"},
	{client.ErrValueTooLarge, http.StatusRequestEntityTooLarge, "value_too_large"},
	{client.ErrMessageTooLarge, http.StatusRequestEntityTooLarge, "message_too_large"},
	{client.ErrTooManyKeys, http.StatusRequestEntityTooLarge, "too_many_keys"},
	{client.ErrNotNumber, http.StatusConflict, "not_a_number"},
	{client.ErrOutOfBounds, http.StatusConflict, "out_of_bounds"},
	{client.ErrInvalid, http.StatusBadRequest, "invalid"},
	{client.ErrLockHeld, http.StatusConflict, "locked"},
	{client.ErrNotHeld, http.StatusConflict, "not_held"},
	{concurrency.ErrNotTaken, http.StatusConflict, "not_taken"},
	{concurrency.ErrInFlight, http.StatusConflict, "in_flight"},
	{concurrency.ErrNameInUse, http.StatusConflict, "name_in_use"},
	{concurrency.ErrNoMessage, http.StatusNotFound, "not_found"},
	{client.ErrConflict, http.StatusConflict, "conflict"},
	{client.ErrRefused, http.StatusConflict, "refused"},
	{client.ErrQuota, http.StatusInsufficientStorage, "over_quota"},
	{client.ErrLeaseLimit, http.StatusInsufficientStorage, "lease_limit"},
	{client.ErrUnauthenticated, http.StatusUnauthorized, "unauthenticated"},
	{client.ErrDenied, http.StatusForbidden, "denied"},
	{client.ErrOverloaded, http.StatusServiceUnavailable, "overloaded"},
	{client.ErrUnavailable, http.StatusServiceUnavailable, "unavailable"},
	{client.ErrClusterReplaced, http.StatusServiceUnavailable, "other_cluster"},
	{client.ErrClosed, http.StatusServiceUnavailable, "stopping"},
	{client.ErrInternal, http.StatusInternalServerError, "internal"},
	{context.DeadlineExceeded, http.StatusServiceUnavailable, "deadline"},
	{context.Canceled, http.StatusServiceUnavailable, "canceled"},
}

// NewError converts a client error. Errors that are not in reasonsByError get defaultReason.
func NewError(err error, defaultReason string) Error {
	out := Error{HTTPStatus: http.StatusInternalServerError, Reason: defaultReason, Message: err.Error()}
	for _, r := range reasonsByError {
		if errors.Is(err, r.err) {
			out.HTTPStatus = r.status
			out.Reason = r.reason
			break
		}
	}

	if condition, ok := errors.AsType[*client.ConditionError](err); ok {
		out.Revision = condition.Revision
	}
	if compacted, ok := errors.AsType[*client.CompactedError](err); ok {
		out.Revision = compacted.Oldest
	}
	if bound, ok := errors.AsType[*client.BoundError](err); ok {
		out.setKey(bound.Key)
	}
	if conflict, ok := errors.AsType[*client.ConflictError](err); ok && conflict.Key != "" {
		out.setKey(conflict.Key)
	}
	return out
}

func (e *Error) setKey(key string) {
	name := NewKeyValue(client.KeyValue{Key: key}, false /* withValue */, ValueForm{})
	e.Key, e.KeyBase64 = name.Key, name.KeyBase64
}
