package web

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// route is a method on a path of the API.
type route struct {
	method       string
	path         string
	hasName      bool   // a name follows the path, or is in ?key=
	subpath      string // follows the name of a queue, or the prefix of a set; the segment {id} matches any
	params       []string
	headers      []string // of checkedHeaders, other than those of all reads or all writes
	accessesData bool     // reads or changes what clients have stored
	isLongLived  bool     // runs until the client or the server cancels it
	maxBody      int      // in bytes; if 0, the route takes no body
	serve        func(ctx context.Context, c *call) error
}

// String is part of the fingerprint of idempotent requests, so it must not change.
func (r *route) String() string { return r.method + " /v1/" + r.path }

// pattern returns the method and the whole path, with placeholders.
func (r *route) pattern() string {
	if !r.hasName {
		return r.String()
	}
	return strings.TrimSuffix(r.String()+"/{name}/"+r.subpath, "/")
}

func (r route) withBody(maxBytes int) route {
	r.maxBody = maxBytes
	return r
}

func (r route) withHeaders(names ...string) route {
	r.headers = names
	return r
}

func (r *route) hasParam(name string) bool {
	if name == jobParamAlias {
		name = jobParam
	}
	return name == "timeout" || slices.Contains(r.params, name)
}

// mayWait reports whether a request may block beyond its timeout, so that a server that stops has to interrupt it.
func (r *route) mayWait() bool { return r.isLongLived || slices.Contains(r.params, "wait") }

// isTimed reports whether the route counts toward the latency metric: it neither scans nor waits. Several POST requests for
// queues do either, so none counts. The transactions of a batch count individually.
func (r *route) isTimed() bool {
	if r.method == http.MethodPost && (r.path == queuesPath || r.path == queueSetsPath || r.path == txnBatchPath) {
		return false
	}
	isPointRequest := r.hasName || r.method == http.MethodPost
	return isPointRequest && !r.mayWait()
}

// findRoute returns the route for a path below /v1/, and the decoded name at its end. If hasKey is set, the name is in
// ?key= instead.
func findRoute(method, path string, hasKey bool) (*route, string, error) {
	head, rest, _ := strings.Cut(path, "/")
	name, err := url.PathUnescape(rest)
	if err != nil {
		return nil, "", badRequest("invalid path: %v", err)
	}
	if method == http.MethodHead {
		method = http.MethodGet
	}

	named := name != ""
	if !named && hasKey {
		named = slices.ContainsFunc(routes, func(r route) bool { return r.path == head && r.hasName })
	}
	subpath := ""
	if head == queuesPath || head == queueSetsPath {
		_, subpath, _ = strings.Cut(rest, "/")
	}

	// Collect the path's other methods for the Allow header of a 405 response.
	var methods []string
	for i := range routes {
		r := &routes[i]
		if r.path != head || r.hasName != named {
			continue
		}
		if _, ok := matchSubpath(r.subpath, subpath); ok && r.method == method {
			return r, name, nil
		}
		if slices.Contains(methods, r.method) {
			continue
		}
		methods = append(methods, r.method)
		if r.method == http.MethodGet {
			methods = append(methods, http.MethodHead)
		}
	}

	if slices.Contains(methods, method) && head == queueSetsPath {
		return nil, "", errUnknownSetPath
	}
	if slices.Contains(methods, method) {
		return nil, "", errUnknownQueuePath
	}
	if allowed := strings.Join(methods, ", "); allowed != "" {
		return nil, "", newMethodError(head, allowed)
	}
	return nil, "", &apiError{
		HTTPStatus: http.StatusNotFound,
		Reason:     "not_found",
		Message:    "unknown endpoint /v1/" + path + ": see /v1/openapi.yaml",
	}
}

func newMethodError(path, allowed string) error {
	message := fmt.Sprintf("method not allowed: /v1/%s supports %s", path, allowed)
	return &methodError{
		apiError: apiError{HTTPStatus: http.StatusMethodNotAllowed, Reason: "invalid", Message: message},
		allowed:  allowed,
	}
}

// matchSubpath reports whether a subpath matches that of a route, and returns the segment in place of {id}.
func matchSubpath(pattern, subpath string) (id string, ok bool) {
	before, after, hasID := strings.Cut(pattern, "{id}")
	if !hasID {
		return "", pattern == subpath
	}
	id, hasPrefix := strings.CutPrefix(subpath, before)
	id, hasSuffix := strings.CutSuffix(id, after)
	return id, hasPrefix && hasSuffix && !strings.Contains(id, "/")
}
