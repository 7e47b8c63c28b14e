//! The coordinator's entry point: validates a request, classifies it, and passes it to the quorum,
//! owner-serialized or consensus path.
//!
//! Validation runs once. A request may then wait in each [`Stage`], and is classified and routed
//! again after every wait, because its bucket, the layouts or the owner may have changed.

use std::sync::Arc;

use quorate_protocol::{Header, Rejection, Request, RequestId, Response};

use crate::api::Event;
use crate::context::lifecycle::permission_to_coordinate;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::operations::decode_request_operations;
use crate::coordinator::paths::{RequestClass, classify};
use crate::coordinator::waiting::{Stage, WaitingRequest};
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::permissions::Permission;

impl Coordinator {
    /// Starts a request from a client or a forwarding node.
    pub(crate) fn accept_request(
        &mut self,
        cx: &mut NodeContext,
        reply_to: ReplyTo,
        header: Header,
        request: Request,
    ) -> Result<(), Rejection> {
        if let Request::Layouts = request {
            cx.check(Permission::Administer)?;
            let layouts = cx.known_layouts()?;
            cx.respond(reply_to, Response::Layouts(Box::new(layouts)));
            return Ok(());
        }
        let request_cx = self.validate(cx, reply_to, &header, &request)?;
        let uses_time = matches!(
            request,
            Request::Get(_) | Request::Write(_) | Request::List(_)
        );
        let needs_dots = matches!(request, Request::Write(_));
        if (uses_time && cx.clock_correction.is_pending()) || (needs_dots && cx.awaits_grant()) {
            let id = self.wait_in_stage(cx, request_cx, header, request, Stage::Clock);
            self.clock_waiters.push_back(id);
            return Ok(());
        }
        self.route(cx, request_cx, header, request, Stage::Validation)
    }

    /// Responds to a request that could not start.
    pub(crate) fn reject(cx: &mut NodeContext, reply_to: ReplyTo, rejection: Rejection) {
        match rejection {
            Rejection::Unavailable { .. } => cx.emit(Event::Unavailable),
            Rejection::DiskFull { .. } => cx.emit(Event::DiskFull),
            _ => {}
        }
        cx.respond(reply_to, Response::Rejected(rejection));
    }

    /// Routes a request whose wait has ended. Another node may be its coordinator by now.
    pub(crate) fn resume(&mut self, cx: &mut NodeContext, id: RequestId) {
        if self.request_deadline(id).is_some_and(|at| at <= cx.now) {
            return self.finish(cx, id, WaitingRequest::timeout_response());
        }
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let (mut request_cx, RequestKind::Waiting(waiting)) = (state.request_cx, state.kind) else {
            unreachable!("only a waiting request is resumed");
        };
        let WaitingRequest {
            stage,
            header,
            request,
        } = *waiting;
        if matches!(stage, Stage::Clock | Stage::Forwarding | Stage::Reservation) {
            // Restart the hedge and escalation timeouts, because the time spent waiting here was
            // not replica latency.
            request_cx.began = cx.now;
        }
        let reply_to = request_cx.reply_to;
        if let Err(rejection) = self.route(cx, request_cx, header, request, stage) {
            Self::reject(cx, reply_to, rejection);
        }
    }

    /// Classifies a request that has `passed` a wait stage, and then forwards, queues or starts it.
    fn route(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        header: Header,
        request: Request,
        passed: Stage,
    ) -> Result<(), Rejection> {
        let Some((bucket, key)) = request.target() else {
            return self.start_keyless_request(cx, request_cx, &header, request);
        };
        let target = cx.target(bucket, key);
        if let Some(options) = request.options() {
            cx.buckets.check_access(bucket, &target.policy, options)?;
        }
        target.policy.placement.check_readable(bucket)?;
        let operations = decode_request_operations(&request)?;
        let session = match &header.session {
            Some(tokens) => Some(Arc::new(self.decode_session(cx, &target, tokens)?)),
            None => None,
        };
        let req = Box::new(KeyRequest {
            request_cx,
            header,
            request,
            target,
            operations,
            session,
            passed,
        });
        match classify(&req.request, &req.operations, &req.target.policy) {
            RequestClass::Quorum => self.route_quorum(cx, req),
            RequestClass::OwnerSerialized => self.route_to_owner(cx, req),
            RequestClass::Consensus => self.route_to_proposer(cx, req),
        }
    }

    /// Starts a request that does not target a key.
    fn start_keyless_request(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        header: &Header,
        request: Request,
    ) -> Result<(), Rejection> {
        cx.check(match &request {
            Request::List(list) => permission_to_coordinate(cx.buckets.resolve(&list.bucket).0),
            // Listing buckets counts as administration, because a forced layout change needs the
            // list to report which buckets would be lost.
            Request::Buckets => Permission::Administer,
            _ => Permission::Coordinate,
        })?;
        match request {
            Request::Bucket(request) => self.on_bucket_request(cx, request_cx, request),
            Request::Buckets if header.merges_tables == Some(true) => {
                self.begin_bucket_list(cx, request_cx);
                Ok(())
            }
            Request::Buckets => {
                let buckets = Response::Buckets(cx.buckets.describe_buckets_in_use(&cx.layouts));
                cx.respond(request_cx.reply_to, buckets);
                Ok(())
            }
            Request::List(list) => {
                let (_, policy) = cx.buckets.resolve(&list.bucket);
                cx.buckets
                    .check_access(&list.bucket, &policy, &list.options)?;
                self.begin_list(cx, request_cx, list, None)
            }
            Request::Repair(repair) => self.begin_repair(cx, request_cx, repair),
            Request::Write(_)
            | Request::Get(_)
            | Request::Describe
            | Request::Layouts
            | Request::SetThrottle(_)
            | Request::Revocations
            | Request::Revoke(_)
            | Request::Top(_)
            | Request::Erase(_)
            | Request::Notify(_)
            | Request::Status
            | Request::Apply(_) => {
                unreachable!("keyless requests are handled before routing")
            }
        }
    }
}
