package web

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server/gateway"
)

// apiError is an error with its HTTP status, in the form in which callers receive it.
type apiError jsonapi.Error

func (e *apiError) Error() string { return e.Message }

// methodError is the error for a path that does not support the method.
type methodError struct {
	apiError
	allowed string
}

func (e *methodError) Unwrap() error { return &e.apiError }

func badRequest(format string, args ...any) error {
	return &apiError{
		HTTPStatus: http.StatusBadRequest,
		Reason:     "invalid",
		Message:    gateway.TruncateError(fmt.Sprintf(format, args...)),
	}
}

var (
	errWrongSecret = &apiError{
		HTTPStatus: http.StatusUnauthorized,
		Reason:     "unauthenticated",
		Message:    "open the full URL that 'kvctl ui' printed, including the part after '#'",
	}
	errLoginRequired = &apiError{
		HTTPStatus: http.StatusUnauthorized,
		Reason:     "unauthenticated",
		Message:    "authentication required: send a token ('Authorization: Bearer TOKEN') or a client certificate",
	}
	// errKeysNotServed protects the data in clusters without authentication: operators may have opened this port to other
	// hosts when it served only metrics.
	errKeysNotServed = &apiError{
		HTTPStatus: http.StatusForbidden,
		Reason:     "denied",
		Message: "this port is reachable from other hosts, so it serves keys only if " +
			"authentication is enabled ('kvctl auth on') or --http-keys is set",
	}
)

// gatewayErrors maps errors of package gateway to responses. Package jsonapi maps client errors.
var gatewayErrors = map[error]apiError{
	gateway.ErrStopping:               {HTTPStatus: http.StatusServiceUnavailable, Reason: "stopping"},
	gateway.ErrTooManyClients:         {HTTPStatus: http.StatusServiceUnavailable, Reason: "overloaded"},
	gateway.ErrTooManyRequests:        {HTTPStatus: http.StatusServiceUnavailable, Reason: "overloaded"},
	memory.ErrOverloaded:              {HTTPStatus: http.StatusServiceUnavailable, Reason: "overloaded"},
	memory.ErrTooComplex:              {HTTPStatus: http.StatusBadRequest, Reason: "invalid"},
	memory.ErrTooLarge:                {HTTPStatus: http.StatusBadRequest, Reason: "invalid"},
	gateway.ErrPermissionsUnavailable: {HTTPStatus: http.StatusServiceUnavailable, Reason: "unavailable"},
	gateway.ErrInvalidToken:           {HTTPStatus: http.StatusUnauthorized, Reason: "unauthenticated"},
	gateway.ErrUnknownCertificate:     {HTTPStatus: http.StatusForbidden, Reason: "denied"},
}

// toAPIError returns the response for an error.
func toAPIError(err error) *apiError {
	if apiErr, ok := errors.AsType[*apiError](err); ok {
		return apiErr
	}
	out := apiError(jsonapi.NewError(err, "internal"))
	for sentinel, mapped := range gatewayErrors {
		if errors.Is(err, sentinel) {
			out.HTTPStatus = mapped.HTTPStatus
			out.Reason = mapped.Reason
		}
	}
	return &out
}

// retryAfterSeconds is the number of seconds that a caller should wait after a 503.
const retryAfterSeconds = "1"

// eventStreamType is the content type of server-sent events.
const eventStreamType = "text/event-stream"

func writeError(w http.ResponseWriter, r *http.Request, err error) {
	apiErr := toAPIError(err)
	if apiErr.HTTPStatus == http.StatusServiceUnavailable {
		isWatch := r.Method == http.MethodGet && strings.TrimSuffix(r.URL.Path, "/") == "/v1/watch"
		if isWatch && strings.Contains(r.Header.Get("Accept"), eventStreamType) {
			// Browsers reconnect only if the response was an event stream.
			w.Header().Set("Content-Type", eventStreamType)
			// The retry delay is in milliseconds. The write fails only if the client has disconnected.
			_, _ = io.WriteString(w, "retry: 1000\n\n")
			return
		}
		w.Header().Set("Retry-After", retryAfterSeconds)
	}
	if methodErr, ok := errors.AsType[*methodError](err); ok {
		w.Header().Set("Allow", methodErr.allowed)
	}

	sendJSON(w, apiErr.HTTPStatus, encodeJSON(errorResponse{apiErr}))
}

type errorResponse struct {
	Error *apiError `json:"error"`
}
