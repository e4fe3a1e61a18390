// Package apierr maps errors to API reasons and gRPC status codes.
package apierr
