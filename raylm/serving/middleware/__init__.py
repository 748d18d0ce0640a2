"""The server's ASGI middleware. A request passes through these stages in order:

1. The proxy (../proxy.py): HAProxy, or Serve's Python proxy.
2. `AdmissionMiddleware` (admission.py): the API key (api_keys.py) or the `Host` header (hosts.py), the size of the
   body, rate limits (rate_limit.py) and the queue (queue.py). It also applies the timeout, serves the chat page
   (raylm/reports/pages/), and reports each request (access_log.py, metrics.py). Starlette's CORS middleware wraps it
   (../ingress.py).
3. Only if the server has a gateway (../gateway/): stage 2 runs there, and the request is forwarded to a replica.
4. `UsageMiddleware` (usage.py): counts tokens, separates the prefix caches of API keys, hides the client's request id
   from vLLM, and aborts cancelled requests. With adapters, two wrappers come first (../lora/routes.py).
5. vLLM's own middleware.
6. Validation of the JSON body (../request_validation.py), which also loads the requested LoRA adapter (../lora/).
   The limits in ../request_cost.py then apply to the parsed request.
7. vLLM's route.

Stage 2 puts the API key's name into the ASGI scope, and stage 4 sends token counts back to stage 2 as ASGI messages of
a custom type (both in asgi.py).
"""
