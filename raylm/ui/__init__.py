"""`raylm ui`: a page and an HTTP API to upload data, train, compare runs, and chat.

There is no database: all state is in the folder of the runs. The page is one document without any data. It sends its
token as a bearer token, like any client of the API, and shows parts of HTML that the routes below `/views` render. So
there are no cookies, which a browser would also send to other servers on the same host.
"""
